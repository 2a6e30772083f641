# Alert rules for Prometheus: what of a cluster wants somebody's eyes, and why. The metrics are in docs/reference/metrics.md.
#
# `severity: page` is for what stops writes or soon will; `severity: ticket` can wait until morning. The rules tell
# clusters apart by the label `job`, so scrape each cluster as a job of its own. What a rule should say of a node that
# doesn't answer at all, `up == 0`, is your scrape's business: it knows how nodes come and go where you run them.
#
# Group 1 is the only group of a cluster without shards, and group 0 the catalog of one with shards. Every node is in
# that group, so a rule about a whole node looks there, and fires once instead of once for each shard.
groups:
  - name: aegis
    rules:
      - alert: AegisNoLeader
        expr: max by (job, group) (aegis_raft_has_leader) == 0
        for: 15s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: no node knows a leader of group {{ $labels.group }}"
          description: >-
            Writes and linearizable reads wait. Fewer than a majority of the voters can reach one another, or all of their
            disks are full. An election takes less than a second, so this one isn't coming by itself: `aegis status` names
            the nodes that don't answer; start those. If a majority is gone for good, see "A lost majority" in
            docs/how-to/recovery.md. Group 0 is the catalog of shards: without its leader they go on, but none is repaired.
            If `aegis status` shows that a storage engine has halted, correct the engine and restart its nodes.

      - alert: AegisNodeWithoutLeader
        expr: >-
          aegis_raft_has_leader{group="0"} == 0
          or (aegis_raft_has_leader == 0 unless on (job, instance) aegis_raft_has_leader{group="0"} == 0)
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} knows no leader of group {{ $labels.group }}"
          description: >-
            The others may be well, but this node can't reach them, or they refuse it: its log says which. It counts for
            nothing meanwhile, and one more loss may cost the majority.

      - alert: AegisNotReady
        expr: aegis_node_ready == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not been ready for 5 minutes"
          description: >-
            Its page /readyz says why: it is draining and doesn't end, is no member, or is still catching up after its
            start.

      - alert: AegisManyElections
        expr: max by (job, group) (increase(aegis_raft_leader_changes_total[15m])) > 3
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: the leader of group {{ $labels.group }} changed more than 3 times in 15 minutes"
          description: >-
            Each change stops writes for a moment. Usual causes: a machine that stalls (look at aegis_loop_lag_seconds),
            a slow disk (aegis_wal_fsync_duration_seconds), a network that loses packets, or election timeouts that are
            too short for these. Handing over before a planned stop counts as well, and is no trouble.

      - alert: AegisStatesDiffer
        expr: max by (job, group) (aegis_state_differing_replicas) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} replicas of group {{ $labels.group }} differ from the others"
          description: >-
            They carried out the same commands and hold another state. An outvoted replica repairs itself. Without a
            majority, what clients read depends on who leads: see `aegis status`, and run `aegis cluster choose-copy`.
            If it comes again, a command of a replicated class or a storage engine depends on more than the state and
            its arguments. Test an engine with `check_machine`.

      - alert: AegisMajorityReplaced
        expr: 2 * sum by (job, group) (aegis_state_kept) > sum by (job, group) (aegis_raft_is_voter)
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: most replicas of group {{ $labels.group }} have set their states aside"
          description: >-
            The state that has replaced them may be the wrong one. `aegis status` names the copies that the nodes keep.
            Check your data against those, and delete them, which ends this alert.

      - alert: AegisReplicaStalled
        expr: max by (job, instance) (aegis_raft_stalled) == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has a replica that is behind and makes no progress"
          description: >-
            The command aegis status and the node's page /readyz name the last error, such as a lack of space or memory
            on the node or its leader. Stop no other node until it has caught up, because that may stop all writes.
            If a storage engine has raised an exception, its replica has halted and won't resume by itself: correct the
            engine or free its disk, and restart the node. See "Correct a halted replica" in docs/builders/storage-engines.md.

      - alert: AegisSnapshotsFail
        expr: increase(aegis_snapshot_failures_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has failed to save a snapshot within the last hour"
          description: >-
            Until one is saved, the Raft log grows, and a restart takes ever longer. The node's log has the cause: add
            disk space, or correct the `checkpoint` method of your storage engine.

      - alert: AegisEngineCheckpointFailed
        expr: max by (job, instance) (aegis_engine_checkpoint_failed) == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: the last checkpoint of a storage engine has failed"
          description: >-
            Backups and new replicas need a checkpoint. `aegis status` names the shard and the error: make room for a
            copy of the engine's files, or correct its `checkpoint` method. The alert ends with the replica's next
            successful checkpoint, or with a restart of its node.

      - alert: AegisCommandsRefused
        expr: sum by (job, group) (increase(aegis_engine_dry_runs_refused_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: group {{ $labels.group }} has refused commands after their dry runs"
          description: >-
            A handler of your storage engine has raised or hung. The refused commands have changed nothing. Search the
            nodes' logs for "dry run" to find the traceback. Correct the handler, or let it raise CommandFailed for
            such input. If only one node refuses commands, check its engine's files.

      - alert: AegisFollowerBehind
        expr: aegis_raft_peer_match_lag_entries > 10000
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind its leader {{ $labels.instance }}"
          description: >-
            Entries are counted, each of which may hold many commands. A node that was away catches up in minutes; one
            that stays behind has a disk or a network that can't keep up. While it is behind, the loss of another voter
            may stop writes.

      - alert: AegisPeerSilent
        expr: aegis_raft_peer_last_contact_seconds{group=~"0|1"} > 10
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not heard from {{ $labels.peer }} for {{ $value | humanizeDuration }}"
          description: >-
            A member is down or cut off. One voter of three may be missing; with one more no write is acknowledged. Start
            it, or replace it: `aegis node replace`.

      - alert: AegisShardsUnderReplicated
        expr: count by (job) (max by (job, group) (aegis_shard_missing_copies) > 0)
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} shards have too few copies"
          description: >-
            A silent node is replaced after five minutes by default, if another node can take its replicas. That hasn't
            happened, or isn't done: `aegis status` names the shards and what they wait for. Start the node, or add one.

      - alert: AegisShardWithoutCopy
        expr: max by (job, group) (aegis_shard_copies) == 0
        for: 15s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: no node that holds shard {{ $labels.group }} answers"
          description: >-
            Its keys can be neither read nor written, and there is nothing to repair it from. `aegis shard map` names
            its nodes: start them.

      - alert: AegisTransactionStuck
        expr: max by (job, group) (aegis_shard_tx_oldest_lock_seconds and aegis_raft_is_leader == 1) > 30
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: keys of shard {{ $labels.group }} are locked for {{ $value | humanizeDuration }}"
          description: >-
            Nobody can use these keys. The shard that decides their transaction has no leader, or can't be reached:
            `aegis tx list` names it. The locks go by themselves as soon as that shard works again.

      - alert: AegisShardMoveStuck
        expr: max by (job, group) (aegis_shard_moving) == 1
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: shard {{ $labels.group }} has been moving for 30 minutes"
          description: >-
            `aegis status` shows how much is copied. If that doesn't rise, the target is down or its disk is full, or
            the shard has no leader. If it rises slowly, raise snapshot_bytes_per_second.

      - alert: AegisDiskFull
        expr: aegis_disk_full == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: >-
            Reads and votes go on, and a leader lets another lead. With a majority of full disks no write is acknowledged.
            Make room. Restart the node only if a write of its storage engine has failed, which `aegis status` shows.

      - alert: AegisRoomRunsOut
        expr: >-
          aegis_room_bytes{resource="disk"} < ignoring (resource) aegis_disk_live_bytes / 10
          or aegis_room_bytes{resource="memory"} < 32 * 2^20
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of room left for more data ({{ $labels.resource }})"
          description: >-
            Once a majority has no room, writes that add data are refused, while reads and deletes go on. Delete data, or
            add disk space or memory; `aegis status` says which is missing. Writes then resume by themselves. A storage
            engine's commands are refused only if they declare `adds_data`. Others can fill the disk and halt the engine.

      - alert: AegisDiskNearlyFull
        expr: aegis_disk_free_bytes / aegis_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of its disk is left"
          description: >-
            A snapshot needs room beside the one before it, and the log grows until it is saved: keep at least
            aegis_disk_allocated_bytes free. A storage engine also needs room for a copy of its files, even for a backup.

      - alert: AegisMemoryNearLimit
        expr: aegis_memory_used_bytes / aegis_memory_limit_bytes > 0.85
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          description: >-
            At the limit the node is killed, and the other replicas, which hold the same data, soon after it. Raise the
            limit of the container or service, delete data, or use the disk store. The page cache isn't counted.

      - alert: AegisFlushSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(aegis_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: 1 flush of 100 takes longer than {{ $value | humanizeDuration }}"
          description: >-
            A write waits for a majority of flushes. Near the shortest election timeout (150 ms by default) leaders step
            down because of it. Something else uses the disk, or it is about to fail.

      - alert: AegisCertificateExpires
        expr: aegis_tls_expiry_timestamp_seconds - time() < 21 * 86400
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: the {{ $labels.certificate }} certificate expires in {{ $value | humanizeDuration }}"
          description: >-
            From then on no new connection with this node succeeds, and it can't start. Renew it with `aegis cert node
            NAME --renew` and copy the files; docs/how-to/security.md says how an authority is replaced.

      - alert: AegisCertificateNotLoaded
        expr: aegis_tls_reload_failed == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} can't use its changed certificate files"
          description: >-
            The node goes on with the former ones, but its next start would fail. Its log names the file and the reason.

      - alert: AegisLoopLag
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(aegis_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: 1 timer of 100 is late by more than {{ $value | humanizeDuration }}"
          description: >-
            The process doesn't get its processor in time, or has more to do than one can: heartbeats come late, and
            elections follow. Give it a core of its own, or raise the timeouts on all nodes.

      - alert: AegisWritesRefused
        expr: sum by (job) (rate(aegis_raft_proposals_refused_total[5m])) > 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize }} commands a second are turned away"
          description: >-
            Clients send more than the cluster can commit (they are told `Overloaded`, and try again), or disks are full.
            The slowest disk of the quicker majority sets the pace.

      - alert: AegisBackupOverdue
        expr: >-
          time() - max by (job) (max_over_time(aegis_backup_timestamp_seconds[26h])) > 26 * 3600
          and on (job) count_over_time(aegis_backup_timestamp_seconds[1d] offset 26h)
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: no backup has succeeded for 26 hours"
          description: >-
            Read the log of the backup's timer or CronJob. The rule expects a daily backup, and ignores a cluster during
            its first 26 hours. Nodes forget the time when they restart, so the rule also looks at their earlier samples.

      - alert: AegisQueueDeadLetters
        expr: sum by (job, root, queue) (aegis_queue_dead_jobs) > 0
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: queue '{{ $labels.queue }}' has {{ $value }} dead letters"
          description: >-
            These jobs have used up their attempts, and are no longer delivered. `aegis queue dead NAME` shows their
            errors. Remove the cause and run `aegis queue retry NAME`, or drop them with `aegis queue purge NAME`. An
            empty name stands for the queues that the scrape may not or cannot name: see "Monitor a queue" in
            docs/how-to/queues.md.

      - alert: AegisQueueBacklog
        expr: max by (job, root, queue) (aegis_queue_oldest_due_seconds) > 900
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: a job of queue '{{ $labels.queue }}' has been due for {{ $value | humanizeDuration }}"
          description: >-
            If aegis_queue_claimed_jobs is 0, no worker runs or reaches the cluster: start one, or read its log.
            Otherwise the workers are too few or too slow for the producers. An empty name stands for the queues that
            the scrape may not or cannot name: see "Monitor a queue" in docs/how-to/queues.md.

      - alert: AegisQueueJobStuck
        expr: max by (job, root, queue) (aegis_queue_longest_claim_seconds) > 3600
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: a job of queue '{{ $labels.queue }}' has run for {{ $value | humanizeDuration }}"
          description: >-
            Its worker is alive and keeps extending the claim, so no other worker gets the job. `aegis queue jobs
            NAME --state claimed` shows it. If it hangs, restart that worker or cancel the job, and give its code a
            timeout. An empty name stands for the queues that the scrape may not or cannot name:
            see "Monitor a queue" in docs/how-to/queues.md.
