"""The layout of the API reference: the classes that have a page of their own, and their members by task."""

# By class, then by heading. A class's blocking form has the same groups. What a class inherits from another documented
# class is omitted. A test fails for any other public member that is in no group.
GROUPS = {
    "Client": {
        "Read keys": "get get_many list scan count snapshot",
        "Write keys": "put delete take cas increment delete_range",
        "Expire keys": "ttl touch lease",
        "Use collections and queues": "collection queue queues",
        "Write several keys atomically": "transact transaction batch write_batch",
        "Watch changes": "watch mirror",
        "Coordinate processes": "lock semaphore election",
        "Call replicated classes": (
            "machine call query call_all query_all call_batch query_batch instance instances delete_instance"
        ),
        "Use CRDT objects": "crdt crdts export_crdts import_crdts",
        "Inspect and manage the cluster": "status manage shard_map shard_of cluster_settings set_lease choose_copy",
        "Change members": "members add_node promote demote remove_node replace_node set_address transfer_leader",
        "Back up and recover": "backup export_sqlite unsettled_transactions resolve_transaction recover_resources",
        "Manage users": "users add_user remove_user add_token revoke_token grant_role revoke_role remove_all_users",
        "Disconnect": "close",
    },
    "Database": {
        "Start and stop the node": "start close wait_failed",
        "Inspect the node": "node http_address events",
    },
    "Collection": {
        "Read values": "get get_entry get_many list scan count key",
        "Write values": "put cas update delete take touch increment delete_range",
        "Find values by index": "find find_one",
        "Maintain indexes": "build_indexes check_indexes drop_undeclared_indexes",
        "Watch changes": "watch mirror",
        "Join a transaction, batch or snapshot": "within",
    },
    "transaction.Transaction": {
        "Read keys": "get get_many list scan count",
        "Write keys": "put delete cas increment delete_range",
        "Include locks and other databases": "fence enlist",
        "Finish or retry": "commit rollback state next_attempt restart_after",
    },
    "Queue": {
        "Add and claim jobs": "put get within",
        "Inspect the queue": "stats find list_jobs jobs",
        "Remove jobs": "cancel clear",
        "Handle failed jobs": "dead_letters retry_dead purge_dead",
    },
    "cluster.Cluster": {
        "Inspect the cluster": "nodes node shards stats state changes",
        "Change members": "add remove replace promote demote transfer drain decommission resume",
        "Change shards": "enable_shards move split merge rebalance wait_at_rest set_policy set_replication_factor",
    },
    "LocalCluster": {
        "Connect and close": "client close",
        "Inspect nodes": "nodes leader wait_leader",
        "Add, start and stop nodes": "add_node start stop",
        "Inject faults": "kill partition heal",
    },
}

# Methods and functions return the objects of these classes, so the reference omits their constructors.
RETURNED = """
    Client Database Cluster Transaction Snapshot WriteBatch InstanceProxy MachineProxy ObjectHandle
    Collection CollectionBatch CollectionReader CollectionTransaction CollectionWatch CollectionMirror
    Watch Mirror Lease Lock Held Election Queue QueueTransaction Job
"""
