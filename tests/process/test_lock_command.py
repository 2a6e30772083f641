"""`aegis lock` is transparent to its command, and none of the command's processes runs without the lock."""

import os
import pty
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from aegis_replication import sync
from aegis_replication.cli import descendants
from tests.support.free_ports import free_ports
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")
long = pytest.mark.long

LOCK = (sys.executable, "-m", "aegis_replication.cli.main", "lock", "job")
# Prints its id, and then the name of each signal. SIGUSR2 ends it.
REPORTER = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, numbers := signal.valid_signals() - {signal.SIGTSTP, signal.SIGCONT})
os.write(1, b"%d\\n" % os.getpid())
while (number := signal.sigwait(numbers)) != signal.SIGUSR2:
    os.write(1, number.name.encode() + b"\\n")
"""
REPORT = f'"{sys.executable}" -S reporter.py'
# A process group, a session and an orphan, each of which prints its id and survives SIGTERM.
ESCAPING = f"set -m; {REPORT} & set +m; setsid {REPORT} & ({REPORT} &); wait"
LOG_IN = "import os, sys; os.login_tty(os.dup(0)); os.execv(sys.argv[1], sys.argv[1:])"
UNTIL_RELEASED = "read line < release"


class Jobs:
    """Starts `aegis lock job` against one node, and kills what is left of it at the end."""

    def __init__(self, db: sync.Client) -> None:
        self.db = db
        self.started: list[subprocess.Popen[bytes]] = []

    def start(self, script: str, *flags: str, ttl: int = 60, before: tuple[str, ...] = ()) -> "subprocess.Popen[bytes]":
        options: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        words = [*before, *LOCK, "--ttl", str(ttl), *flags, "--", "bash", "-c", script]
        self.started.append(subprocess.Popen(words, bufsize=0, process_group=0, **options))
        return self.started[-1]

    def start_in_terminal(self, script: str) -> tuple["subprocess.Popen[bytes]", int]:
        terminal, other_end = pty.openpty()
        words = [sys.executable, "-S", "-c", LOG_IN, *LOCK, "--ttl", "60", "--", "bash", "-c"]
        self.started.append(subprocess.Popen([*words, f"exec > output; {script}"], stdin=other_end))
        os.close(other_end)
        return self.started[-1], terminal

    def is_held(self) -> bool:
        with suppress(sync.NotAcquired), self.db.lock("job", timeout=0):
            return False
        return True


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Jobs]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    monkeypatch.chdir(tmp_path)
    Path("reporter.py").write_text(REPORTER)
    os.mkfifo("release")
    # The tests may run under nohup or in a shell's background, and the commands would inherit the ignored signals.
    for number in (signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    with sync.open(listen=address, timeout=60) as db:
        jobs = Jobs(db)
        yield jobs
        for process in jobs.started:
            with process:
                process.kill()


def line_of(process: "subprocess.Popen[bytes]") -> str:
    assert process.stdout is not None
    assert select.select([process.stdout], [], [], HUNG_SECONDS)[0], "hung: no output"
    return process.stdout.readline().decode().strip()


def state_of(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return "Z"


def group_of(pid: int) -> int:
    with suppress(ProcessLookupError):
        return os.getpgid(pid)
    return 0


def have_ended(*pids: int) -> bool:
    return all(state_of(pid) in "ZX" for pid in pids)


def output_lines(count: int) -> list[str]:
    until("the output", lambda: Path("output").exists() and Path("output").read_text().count("\n") >= count)
    return Path("output").read_text().split()


def release() -> None:
    Path("release").write_text("\n")


def test_command_inherits_environment_descriptors_and_signal_settings(jobs: Jobs) -> None:
    show = "ls /proc/self/fd; grep '^Sig[IB]' /proc/self/status; env | grep -v AEGIS_FENCING | sort; cat <&7; exit 9"
    prepare = (
        "import os, signal, sys; signal.signal(1, signal.SIG_IGN); signal.signal(17, signal.SIG_IGN);"
        "signal.signal(13, signal.SIG_DFL); signal.signal(25, signal.SIG_DFL); signal.pthread_sigmask(0, [10]);"
        "os.dup2(os.open('reporter.py', 0), 7); os.close(0);"
        "os.execvpe(sys.argv[1], sys.argv[1:], {k: v for k, v in os.environ.items() if k[:2] not in ('LC', 'LA')})"
    )
    before = (sys.executable, "-S", "-c", prepare)
    direct = subprocess.run([*before, "bash", "-c", show], capture_output=True, check=False)

    process = jobs.start(show, before=before)

    assert process.communicate(timeout=HUNG_SECONDS) == (direct.stdout, b"")
    assert process.returncode == 9


def test_command_has_the_terminal_and_gets_its_signals_once(jobs: Jobs) -> None:
    process, terminal = jobs.start_in_terminal(f"read answer < /dev/tty; echo $answer; exec {REPORT}")
    os.write(terminal, b"yes\n")
    output_lines(2)

    for count, key in enumerate((b"\x03", b"\x1c")):
        os.write(terminal, key)
        output_lines(3 + count)
    process.send_signal(signal.SIGUSR1)
    output_lines(5)
    os.close(terminal)
    output_lines(6)
    was_held = jobs.is_held()
    process.send_signal(signal.SIGUSR2)

    assert (process.wait(HUNG_SECONDS), was_held) == (0, True)
    assert output_lines(6)[2:] == ["SIGINT", "SIGQUIT", "SIGUSR1", "SIGHUP"]


@long
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_signal_for_aegis_or_its_group_reaches_the_command_once(jobs: Jobs, send: Any) -> None:
    process = jobs.start(f"exec {REPORT}")
    line_of(process)

    for name in ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGALRM", "SIGWINCH", "SIGRTMIN"):
        send(process.pid, signal.Signals[name])
        assert line_of(process) == name
        process.send_signal(signal.SIGUSR1)
        assert line_of(process) == "SIGUSR1"
    process.send_signal(signal.SIGUSR2)

    assert (line_of(process), process.wait(HUNG_SECONDS)) == ("", 0)


@pytest.mark.parametrize(
    "number", [signal.SIGTERM, *(pytest.param(each, marks=long) for each in (signal.SIGINT, signal.SIGHUP))]
)
def test_fatal_signal_stops_all_descendants_before_the_lock_is_released(jobs: Jobs, number: int) -> None:
    process = jobs.start(f"setsid {REPORT} & exec sleep 600")
    pid = int(line_of(process))

    process.send_signal(number)

    assert (line_of(process), jobs.is_held()) == ("SIGTERM", True)
    os.kill(pid, signal.SIGUSR2)
    assert (process.wait(HUNG_SECONDS), jobs.is_held()) == (-number, False)


@pytest.mark.long
def test_background_processes_finish_under_the_lock(jobs: Jobs) -> None:
    process = jobs.start(f"({UNTIL_RELEASED}; echo finished) & echo $$")
    shell = int(line_of(process))
    until("the shell's end", lambda: have_ended(shell))

    assert (jobs.is_held(), process.poll()) == (True, None)
    release()
    assert (line_of(process), process.wait(HUNG_SECONDS), jobs.is_held()) == ("finished", 0, False)


@long
def test_exit_code_is_not_0_if_background_processes_are_interrupted(jobs: Jobs) -> None:
    process = jobs.start("sleep 600 & echo $$")
    shell = int(line_of(process))
    until("the shell's end", lambda: not Path(f"/proc/{shell}").exists())

    process.send_signal(signal.SIGINT)

    assert b"are being stopped" in process.communicate(timeout=HUNG_SECONDS)[1]
    assert process.returncode == -signal.SIGINT


@long
def test_under_nohup_a_hangup_does_not_stop_background_processes(jobs: Jobs) -> None:
    process = jobs.start(f"echo $$; {REPORT} &", before=("nohup",))
    shell, reporter = (int(line_of(process)) for _ in range(2))
    until("the shell's end", lambda: not Path(f"/proc/{shell}").exists())

    process.send_signal(signal.SIGHUP)
    with pytest.raises(sync.NotAcquired), jobs.db.lock("job", timeout=1):
        pass
    os.kill(reporter, signal.SIGUSR2)

    assert (process.communicate(timeout=HUNG_SECONDS), process.returncode) == ((b"", b""), 0)


@long
def test_lock_command_returns_the_exit_code_of_a_signal_handler(jobs: Jobs) -> None:
    process = jobs.start(f"trap 'exit 7' HUP; ({UNTIL_RELEASED}) & echo ready; wait")
    line_of(process)

    process.send_signal(signal.SIGHUP)

    assert (process.wait(HUNG_SECONDS), jobs.is_held()) == (7, True)
    release()
    until("the release", lambda: not jobs.is_held())


@pytest.mark.long
@pytest.mark.parametrize("flags", [(), pytest.param(("--ignore-daemons",), marks=long)])
def test_daemon_keeps_the_lock_after_the_lock_command_exits(jobs: Jobs, flags: tuple[str, ...]) -> None:
    process = jobs.start(f"setsid bash -c '{UNTIL_RELEASED}' &> /dev/null & exit 3", *flags)

    assert (process.communicate(timeout=HUNG_SECONDS), process.returncode) == ((b"", b""), 3)
    assert jobs.is_held() == (not flags)
    release()
    until("the release", lambda: not jobs.is_held())


@pytest.mark.long
@pytest.mark.parametrize("loss", ["outage", "deletion"])
def test_lock_loss_sends_sigterm_then_sigkill_to_all_descendants(jobs: Jobs, loss: str) -> None:
    process = jobs.start(ESCAPING, ttl=5)
    pids = [int(line_of(process)) for _ in range(3)]

    jobs.db.close() if loss == "outage" else jobs.db.delete_range(prefix="locks/")
    out, err = process.communicate(timeout=HUNG_SECONDS)

    assert (out.count(b"SIGTERM"), process.returncode, have_ended(*pids)) == (3, 5, True)
    assert b"the command was stopped" in err


@long
def test_command_survives_a_restart_of_the_node_with_the_default_ttl(jobs: Jobs, monkeypatch: Any) -> None:
    address, key = f"127.0.0.1:{free_ports(1)[0]}", "locks/{job}/holder/0"
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    with sync.open("data", listen=address, timeout=60) as db:
        words = [*LOCK, "--", "bash", "-c", f"echo started; {UNTIL_RELEASED}"]
        jobs.started.append(process := subprocess.Popen(words, stdout=subprocess.PIPE, bufsize=0))
        line_of(process)
        assert (db.ttl(key) or 0) > 10

    with sync.open("data", listen=address, timeout=60) as db:
        seen = [db.ttl(key) or 0.0]
        until("a renewal", lambda: seen.append(db.ttl(key) or 0.0) or seen[-1] > seen[-2])
        release()

        assert process.wait(HUNG_SECONDS) == 0


@long
def test_lock_command_warns_if_a_signal_ends_its_wait_for_the_release(jobs: Jobs) -> None:
    process = jobs.start(f"echo $$; {UNTIL_RELEASED}", ttl=600)
    shell = int(line_of(process))
    jobs.db.close()
    release()
    until("the command ends", lambda: have_ended(shell))

    process.terminate()

    assert (process.wait(HUNG_SECONDS), b"couldn't be released" in process.stderr.read()) == (0, True)


@pytest.mark.parametrize("code", [0, pytest.param(75, marks=long)])
def test_skipped_run_exits_with_the_conflict_exit_code(jobs: Jobs, code: int) -> None:
    with jobs.db.lock("job"):
        process = jobs.start("echo ran", "--wait", "0", "--conflict-exit-code", str(code))
        out, err = process.communicate(timeout=HUNG_SECONDS)

    assert (out, process.returncode) == (b"", code)
    assert b"is held by others" in err


@long
def test_stopped_run_exits_with_5_despite_a_conflict_exit_code(jobs: Jobs) -> None:
    process = jobs.start(f"echo started; {UNTIL_RELEASED}", "--conflict-exit-code", "0")
    line_of(process)

    jobs.db.delete_range(prefix="locks/")

    assert process.wait(HUNG_SECONDS) == 5


@long
@pytest.mark.parametrize(("flags", "code"), [((), 5), (("--conflict-exit-code", "0"), 3)])
def test_outage_is_not_reported_with_the_conflict_exit_code(jobs: Jobs, flags: tuple[str, ...], code: int) -> None:
    jobs.db.close()

    assert jobs.start("true", "--wait", "0.1", *flags).wait(HUNG_SECONDS) == code


@pytest.mark.parametrize("victim", ["group", *(pytest.param(each, marks=long) for each in ("aegis", "holder"))])
def test_no_descendant_outlives_a_killed_lock_command(jobs: Jobs, victim: str) -> None:
    process = jobs.start(f"echo $PPID; {ESCAPING}")
    holder, *pids = (int(line_of(process)) for _ in range(4))

    os.kill({"group": -process.pid, "aegis": process.pid, "holder": holder}[victim], signal.SIGKILL)

    until("the end of all descendants", lambda: have_ended(holder, *pids))
    assert process.wait(HUNG_SECONDS) == (5 if victim == "holder" else -signal.SIGKILL)
    assert jobs.is_held() == (victim == "holder")


@long
def test_suspended_job_keeps_the_lock(jobs: Jobs) -> None:
    process = jobs.start(f"echo $$; {UNTIL_RELEASED}", ttl=12)  # so that a renewal may be two seconds late
    shell = int(line_of(process))

    os.killpg(process.pid, signal.SIGSTOP)
    until("the suspension", lambda: state_of(shell) == state_of(process.pid) == "T")
    with pytest.raises(sync.NotAcquired), jobs.db.lock("job", timeout=13):
        pass
    os.killpg(process.pid, signal.SIGCONT)
    release()

    assert process.wait(HUNG_SECONDS) == 0


@long
def test_suspended_waiter_does_not_block_other_waiters(jobs: Jobs) -> None:
    with jobs.db.lock("job"), jobs.db.watch(prefix="locks/") as changes:
        process = jobs.start("echo ran")
        next(changes)
        group = [pid for pid in descendants.descendants() if group_of(pid) == process.pid]
        os.killpg(process.pid, signal.SIGSTOP)
        until("the suspension", lambda: {state_of(pid) for pid in group} == {"T"})

    with jobs.db.lock("job", timeout=HUNG_SECONDS / 2):
        os.killpg(process.pid, signal.SIGCONT)

    assert (line_of(process), process.wait(HUNG_SECONDS)) == ("ran", 0)


@long
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 130), (signal.SIGKILL, -9)])
def test_signal_ends_the_wait_for_the_lock(jobs: Jobs, number: int, code: int) -> None:
    with jobs.db.lock("job"), jobs.db.watch(prefix="locks/") as changes:
        process = jobs.start("echo ran")
        next(changes)

        process.send_signal(number)

        assert (process.communicate(timeout=HUNG_SECONDS)[0], process.returncode) == (b"", code)
    assert not jobs.is_held()


def test_descendants_are_found_with_ps_where_there_is_no_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    if not Path("/bin/ps").exists():
        pytest.skip("needs ps")
    with subprocess.Popen(["sh", "-c", "sh -c 'echo $$; read line'; :"], stdin=-1, stdout=-1) as process:
        grandchild = int(line_of(process))
        monkeypatch.setattr(sys, "platform", "darwin")

        found = descendants.descendants()

    assert {process.pid, grandchild} <= set(found)
    assert not {os.getpid(), os.getppid()} & set(found)
