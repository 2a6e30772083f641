"""The entry point of the program `aegis`, which holds back signals while the rest of it is imported."""

import signal


def launch() -> int:
    """Run `main` on the program's arguments. A signal that arrives early is delivered once it has a handler.

    Otherwise SIGHUP would kill a node that has just been started, and process 1 of a container would never see SIGTERM.
    """
    can_block = hasattr(signal, "pthread_sigmask")
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)) if can_block else ()

    def release_signals() -> None:
        if can_block:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    from aegis_replication.cli.main import main

    return main(on_handlers_set=release_signals)
