//! The equivalents of etcdctl, Consul and redis-cli commands that Quorate refuses.
//!
//! A command that means the same in Quorate is a clap alias instead. Any other stays refused, however similar.

/// Comma-separated patterns, and their tip.
///
/// A pattern is the canonical name of the command, if one was recognized, and then the refused word in lower case.
/// An unknown command can be followed by its next word. `*` is any command, and `_` any surplus argument.
#[rustfmt::skip]
pub(super) const TIPS: &[(&str, &str)] = &[
    // Reading.
    ("get --prefix, get --recursive, get -r", "`quorate scan PREFIX` lists the keys of a prefix"),
    ("get _, get --from-key", "`get` reads one key; `quorate scan --start KEY [--end KEY]` reads a range"),
    ("get --keys-only, get -k, keys, scan _", "`quorate scan PREFIX --keys-only` lists keys by a literal prefix, without patterns or cursors"),
    ("get --limit, get --order, get --sort-by", "`quorate scan PREFIX` lists keys in key order, and takes `--limit N` and `--reverse`"),
    ("get --count-only, dbsize", "`quorate sql 'SELECT count(*) FROM \"default\"'` counts the keys of a keyspace"),
    ("* --consistency, get -s", "`--level linearizable` or `--level stale` selects the consistency"),
    ("kv get", "`quorate get KEY` reads a key, and `quorate scan PREFIX` all keys with a prefix"),
    ("mget", "`quorate get KEY` reads one key, and `quorate txn` several at one revision"),
    ("exists", "`quorate get KEY` exits with 3 if the key does not exist"),
    ("ttl, pttl, get -d", "`quorate get KEY --output json` shows the revision, and `expires_at` in microseconds since 1970"),
    // Writing.
    ("put <value>, cas <value>, map-put <value>", "`-` as the value reads standard input, and `--file FILE` a file"),
    ("kv put", "`quorate put KEY VALUE` writes a key; `--file FILE` reads the value from a file"),
    ("put ex, put px, setex, psetex", "`quorate put KEY VALUE --ttl 60s` writes a key that expires"),
    ("put keepttl", "`quorate put KEY VALUE --keep-ttl` keeps the key's expiry"),
    ("put nx, setnx, mk", "`quorate cas KEY VALUE --absent` writes a key only if it does not exist"),
    ("put xx, put -c, put -m", "`quorate cas KEY VALUE --revision REVISION` writes a key only if it is unchanged"),
    ("put --prev-kv, delete --prev-kv, getset, getdel", "`quorate txn` reads and changes a key atomically, and `quorate history KEY` shows earlier values"),
    ("put --ignore-lease, put --ignore-value", "a put replaces both value and lease: `quorate put KEY VALUE --lease ID`. For a key with a TTL, see `put --keep-ttl` and `touch`"),
    ("expire, pexpire, touch _", "`quorate touch KEY --ttl 60s` sets the time to live of a key"),
    ("persist", "`quorate put KEY VALUE` without `--ttl` writes a key with the keyspace's TTL, by default none"),
    ("mset, multi, txn -i, txn --interactive, txn <file>", "`quorate txn FILE` runs a transaction from JSON, and `-` reads standard input; its `--help` has an example"),
    ("kv delete, unlink, delete --prefix, delete --recursive, delete -r", "`quorate delete KEY` deletes a key, and `quorate delete --prefix PREFIX` all keys with a prefix"),
    ("delete --from-key, delete --range", "`quorate delete` takes single keys or `--prefix PREFIX`, but no range"),
    ("copy, rename, renamenx, move", "`quorate cp` and `quorate mv` copy and move keys within a keyspace; `--force` overwrites"),
    ("flushdb, flushall", "`quorate delete --prefix ''` deletes all keys of one keyspace"),
    ("kv", "the commands for keys have no `kv`: `quorate get`, `put`, `delete` and `scan`"),
    // Counters, sets and maps.
    ("incrby, decr, decrby", "`quorate incr KEY N` adds N, which may be negative, in a keyspace with `--conflict counter`"),
    ("sadd, srem", "`quorate set-add` and `quorate set-remove` change a set, in a keyspace with `--conflict set`"),
    ("hset, hmset, hdel", "`quorate map-put` and `quorate map-remove` change a map, in a keyspace with `--conflict map`"),
    ("smembers, hget, hgetall", "`quorate get KEY` prints a whole set or map"),
    // Watches and locks.
    ("watch --rev", "`--from REVISION` starts in the past; the argument is a prefix, and `--key KEY` watches one key"),
    ("watch --prev-kv", "`--previous` adds the previous value; the argument is a prefix, and `--key KEY` watches one key"),
    ("watch -t, watch -k, watch -p, monitor, subscribe, psubscribe", "`quorate watch PREFIX` and `quorate watch --key KEY` stream the changes of keys"),
    ("watch _", "`watch` takes one prefix, or `--start KEY --end KEY`; `quorate exec --restart` reruns a command on changes"),
    ("lock _, lock <command>...", "`quorate lock NAME -- COMMAND` holds the lock while the command runs"),
    ("elect -l, elect --listen", "`quorate get NAME` shows the leader, and `quorate watch --key NAME` its changes"),
    ("session", "`quorate lease grant SECONDS` creates a lease, and `quorate lock` holds a lock"),
    // Data.
    ("snapshot save, save, bgsave", "`quorate backup create DIR` backs up all keyspaces"),
    ("snapshot restore", "`quorate backup restore DIR` restores a backup, and `quorate import FILE` an etcd snapshot"),
    ("snapshot", "`quorate backup` creates, describes, verifies and restores backups"),
    ("kv export", "`quorate export PREFIX --to FILE.jsonl` exports keys"),
    ("kv import", "`quorate import FILE` reads the output of `consul kv export`"),
    ("make-mirror, replicaof", "`quorate link create` replicates keyspaces from another cluster"),
    ("compact, compaction", "old revisions are removed automatically; `quorate keyspace alter NAME --history 1h` sets when"),
    ("defrag", "nodes return unused space by themselves; `quorate advise` recommends maintenance"),
    ("select, * -n", "`--keyspace NAME` selects a keyspace, and `quorate keyspace list` lists them"),
    // The cluster.
    ("member add, join, agent", "`quorate server` runs a node, and `quorate dev` a local cluster"),
    ("member, endpoint, cluster, cluster-health, operator, leave, force-leave, ping, info", "`quorate status` lists the nodes, and `quorate node` drains and removes them"),
    ("alarm", "`quorate status` and `quorate advise` report problems"),
    ("move-leader", "each range has its own leader: `quorate ranges` lists them, and `quorate node drain ID` empties a node"),
    ("check", "`quorate bench` measures performance"),
    ("catalog, services", "a service is a key with a lease: `quorate put KEY ADDRESS --lease ID`, then `quorate scan PREFIX`"),
    ("ranges _", "`quorate ranges` lists ranges; `quorate range` splits, merges and moves them"),
    ("range split --at", "the key is a positional argument: `quorate range split KEY`"),
    // Access and connections.
    ("role grant-permission", "`quorate role grant ROLE read,write --prefix PREFIX` grants permissions"),
    ("role revoke-permission", "`quorate role revoke ROLE read,write --prefix PREFIX` revokes permissions"),
    ("acl", "`quorate user`, `quorate role` and `quorate token` manage access"),
    ("* -w, * --write-out", "`--output json` prints JSON, with Quorate's own fields"),
    ("* --cacert, * --cert, * --tls", "`--certs-dir DIR` names the directory with the certificates"),
    ("* --password, * -a", "`quorate login USER` asks for the password and saves a session"),
    ("* --command-timeout, * --dial-timeout", "`--timeout 5s` limits a request, including its retries"),
    ("-p, -u, * --host, * --port, * --endpoint", "`--endpoints HOST:PORT` selects the nodes"),
    ("* --context", "`--context-name NAME` selects a saved context, and `--context-file FILE` holds the causal context of a key"),
];
