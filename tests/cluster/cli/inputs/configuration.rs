//! `cluster.toml` as people edit and save it.

use super::Case;

pub const CASES: &[Case] = &[
    // Encodings and line endings.
    ("sed 's/$/\\r/' $TANDEM_CONFIG >c.toml; read_c", 0, "=hello world"),
    ("tr '\\n' '\\r' <$TANDEM_CONFIG >c.toml; read_c", 0, "=hello world"),
    ("(printf '\\357\\273\\277'; cat $TANDEM_CONFIG) >c.toml; read_c", 0, "=hello world"),
    ("iconv -t UTF-16 $TANDEM_CONFIG >c.toml; read_c", 0, "=hello world"),
    ("(echo '# caf\\351'; cat $TANDEM_CONFIG) >c.toml; read_c", 2, "save the file as UTF-8"),
    ("head -c 20000000 /dev/zero >c.toml; read_c", 2, "larger than 16 MiB"),
    ("tandem --config . get greeting", 2, "cannot read"),
    (": >c.toml; read_c", 2, "cluster"),
    // Mistakes.
    ("edited 's/^name = \"local\"/Name = \"local\"/'", 2, "did you mean `name`?"),
    ("edited s/key_sets/key-sets/", 2, "did you mean `key_sets`?"),
    ("edited s/client_listen/clientlisten/", 2, "did you mean `client_listen`?"),
    ("edited 's/\"local\"/“local”/'", 2, "replace the typographic quotes"),
    ("edited 's/\"local\"/local/'", 2, "c.toml:2:"),
    ("edited 's/^key_sets = .*/key_sets = \"4\"/'", 2, "cluster.key_sets"),
    ("edited 's/^key_sets = .*/key_sets = 0/'", 2, "cluster.key_sets"),
    ("edited 's/^key_sets = .*/key_sets = 99999/'", 2, "cluster.key_sets"),
    ("edited 's/^replicas = .*/replicas = 9/'", 2, "cluster.replicas"),
    ("edited 's/^engine = .*/engine = \"disk\"/'", 2, "durable"),
    ("edited 's/^engine = .*/lease = \"5\"/'", 2, "cluster.lease"),
    ("edited 's/^engine = .*/lease = 5/'", 2, "cluster.lease"),
    ("edited 's/127.0.0.1/127.0.0.1.5/'", 2, "meta.listen"),
    ("edited 's/^id = 2/id = 1/'", 2, "server 1 is already defined on line"),
    ("edited 's/server-2/server-1/'", 2, "state directory of server 1"),
    ("edited 's/\\[cluster\\]/[clusters]/'", 2, "did you mean `cluster`?"),
    ("edited 's/\\[\\[server\\]\\]/[server]/'", 2, "duplicate key"),
    ("added '[limits]' 'value_bytes_max = 1MB'", 2, "c.toml"),
    ("added '[limits]' 'value_bytes_max = \"1MB\"'", 2, "limits.value_bytes_max"),
    ("added '[[client]]' 'name = \"ops\"'", 2, "is already defined on line"),
    ("added '[[client]]' 'name = \"a b\"'", 2, "client.name"),
];
