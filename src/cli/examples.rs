//! The sections that follow the options in `--help` and in the man pages.
//!
//! A section is a heading followed by indented lines of at most 80 columns. The commands under
//! "Examples:" succeed, in order, on the example cluster, and tests/cluster/cli/inputs/help.rs runs
//! them. Commands that need anything else go under another heading, and are only parsed by a test.

pub(super) const TANDEM: &str = "\
Examples:
  tandem put greeting hello
  tandem get greeting
  tandem status
  tandem help put                # options and examples of one command

Starting a cluster:
  tandem --role meta             # also starts servers with spawn = true
  tandem --role server --id 1
  tandem --resp 6379             # a sidecar for Redis clients

Keys and values:
  Keys and values are arbitrary bytes. Binary data is entered and printed in
  bash's ANSI-C quoting: $'caf\\xe9', $'two\\nlines'. A key or value may start
  with a dash (put k -5). If it looks like an option, write it after --
  (put k -- --text) or after an equals sign (--expect=--text).

Exit codes:
  0  success
  1  key not found, or a condition failed
  2  usage error, or a file could not be read or written
  3  cluster unavailable; the operation had no effect and is safe to retry
  4  outcome unknown; the operation may have been applied
  5  request rejected
  6  key sets are under-replicated (status and wait with --exit-code)
  7  key sets are unavailable (status and wait with --exit-code)";

pub(super) const GET: &str = "\
Examples:
  tandem put user/1 alice
  tandem get user/1
  tandem get user/1 -o json                      # includes the revision
  tandem get user/1 --read any --max-age 100ms   # follower read
  tandem get --prefix user/";

pub(super) const PUT: &str = "\
Examples:
  tandem put greeting hello
  tandem put session/42 alice --ttl 30m
  tandem put config/cluster --file cluster.toml
  date | tandem put last-run -";

pub(super) const DELETE: &str = "\
Examples:
  tandem put draft hello
  tandem delete draft
  tandem delete --prefix session/ --dry-run";

pub(super) const CAS: &str = "\
Examples:
  tandem cas owner --absent alice --ttl 30s
  tandem cas owner --expect alice bob
  tandem cas owner --expect bob --delete";

pub(super) const INCR: &str = "\
Examples:
  tandem incr visits
  tandem incr visits -5";

pub(super) const TXN: &str = "\
Examples:
  tandem txn 'absent order/7' 'put order/7 open'
  tandem txn 'expect order/7 open' 'put order/7 paid' 'get order/7' -o json

Transactions on several keys:
  Create the cluster with hash_tags = true in cluster.toml. Keys with the same
  tag in braces then belong to the same key set:

  tandem txn 'expect {7}state open' 'put {7}state paid' 'incr {7}version'";

pub(super) const SCAN: &str = "\
Examples:
  tandem scan user/ --limit 10
  tandem scan --prefix user/ --keys-only";

pub(super) const EXPORT: &str = "\
Examples:
  tandem export > all.tsv
  tandem export user/ -o json > users.jsonl

Offline export:
  As a last resort, keys can be read from the state directory of a stopped
  server, without a cluster. If the disk is failing, copy the directory first.
  If several servers have the same key, use the highest revision.

  tandem --role server export --state /var/lib/tandem/server-1";

pub(super) const IMPORT: &str = "\
Examples:
  tandem export user/ > users.tsv
  tandem import users.tsv --prefix copy/
  echo 'color,blue' | tandem import - --csv

Other sources:
  tandem import ./site --prefix site/
  tandem import old.tsv --encoding windows-1252
  tandem export user/ | tandem --config other.toml import -
  consul kv export | tandem import -
  etcdctl get '' --prefix -w json | tandem import - --leased skip

Input formats:
  A TSV line has a key, a tab and a value. Binary data is quoted: $'caf\\xe9'.
  A header row can name the columns key, value and ttl in any order.
  A JSON object has the fields key and value (or key_hex and value_hex for
  binary data), and an optional ttl in seconds.";

pub(super) const LEASE: &str = "\
Examples:
  tandem lease grant web-1 --ttl 60s
  tandem put services/web/1 10.0.0.7:80 --lease web-1
  tandem lease keep-alive web-1                  # runs until Ctrl-C
  tandem lease revoke web-1";

pub(super) const LOCK: &str = "\
Examples:
  tandem lock deploy -- printenv TANDEM_LOCK_TOKEN
  tandem lock deploy --wait 5m -- sh -c 'echo deploying'

Signals:
  SIGTERM, SIGINT, SIGHUP and SIGQUIT are forwarded to COMMAND and its child
  processes. If the lock cannot be renewed, they receive SIGTERM within half
  of --ttl, and SIGKILL before the lock can expire.

Exit codes:
  The exit code is that of COMMAND, with these exceptions:
  1  the lock was not acquired within --wait
  3  the cluster is unavailable
  4  COMMAND exited with 0 after it was signaled because the lock was at risk";

pub(super) const ELECT: &str = "\
Examples:
  tandem elect scheduler node-1       # runs until Ctrl-C
  tandem elect scheduler --listen     # runs until Ctrl-C";

pub(super) const WATCH: &str = "\
Examples:
  tandem watch greeting                     # runs until Ctrl-C
  tandem watch --prefix config/ --state     # runs until Ctrl-C
  tandem watch --prefix '' -o json          # all keys, until Ctrl-C

Output:
  Each line has an event type (put, delete or present), the key and the value,
  separated by tabs. With -o json, each line is a JSON object.
  A restart event means that changes were missed; the reason is printed on
  standard error. Discard the earlier events: all existing keys follow.";

pub(super) const STATUS: &str = "\
Examples:
  tandem status --sets
  tandem status -o json
  tandem status --watch 500ms     # runs until Ctrl-C";

pub(super) const WAIT: &str = "\
Examples:
  tandem wait --ready --timeout 1m";

pub(super) const REBUILD: &str = "\
Rebuilding:
  tandem --role meta rebuild --wait 2m

Rebuilding after losing a server:
  Key sets that depend on the lost server are reported as lost. Start the
  metaserver after the rebuild, then recover them from another server:

  tandem --role meta rebuild --without 3
  tandem admin recover --all --from 1 --accept-loss

Exit codes:
  0  the state was rebuilt
  3  a server did not respond; nothing was written
  5  the rebuild was refused; nothing was written";

pub(super) const COMPLETIONS: &str = "\
Examples:
  tandem completions bash > tandem.bash";

pub(super) const RECOVER: &str = "\
Recovering a lost key set:
  tandem status                                  # find an outdated replica
  tandem admin recover 3 --from 1                # check the replica's age
  tandem admin recover 3 --from 1 --accept-loss";

pub(super) const DRAIN: &str = "\
Examples:
  tandem admin drain 3 --dry-run
  tandem admin drain 3
  tandem admin undrain 3";

pub(super) const SET: &str = "\
Examples:
  tandem admin set replicas=3 --dry-run";

pub(super) const RESTART: &str = "\
Examples:
  tandem admin restart --rolling --dry-run";

pub(super) const BACKUP: &str = "\
Examples:
  tandem admin backup ./backup
  tandem admin verify-backup ./backup";

pub(super) const ARCHIVE: &str = "\
Examples:
  tandem admin archive ./archive --keep 30d     # runs until Ctrl-C

Point-in-time recovery:
  tandem admin verify-backup ./archive          # show the restorable range
  tandem admin restore ./archive --at 15m       # as of 15 minutes ago";

pub(super) const RESTORE: &str = "\
Examples:
  tandem admin backup ./monday
  tandem admin restore ./monday --over --dry-run
  tandem admin restore ./monday --over

Recovering a deleted prefix from an archive:
  tandem admin restore ./archive --prefix user/ --at 15m";

pub(super) const CONFIG: &str = "\
Examples:
  tandem admin config show
  tandem admin config diff";
