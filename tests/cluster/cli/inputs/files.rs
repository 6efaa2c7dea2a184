//! Files for `import`, as editors, shells and spreadsheets save them.

use super::Case;

pub const CASES: &[Case] = &[
    // Line endings, byte order marks and encodings.
    ("saved 'unix\\t1\\n'; tandem incr unix", 0, "=1 key stored\n2\n"),
    ("saved 'last\\t1'; tandem incr last", 0, "=1 key stored\n2\n"),
    ("saved 'win\\t1\\r\\n'; tandem incr win", 0, "=1 key stored\n2\n"),
    ("saved 'mac\\t1\\rmac2\\t1\\r'; tandem incr mac2", 0, "2 keys stored\n2\n"),
    ("saved '\\357\\273\\277bom\\t1\\n'; tandem get bom", 0, "=1 key stored\n1"),
    ("saved '\\377\\376w\\0\\t\\0001\\0\\r\\0\\n\\0'; tandem get w", 0, "=1 key stored\n1"),
    ("saved '\\376\\377\\0v\\0\\t\\0001\\0\\n'; tandem get v", 0, "=1 key stored\n1"),
    ("saved 'n\\0\\t\\0001\\0'", 2, "--encoding utf-16le"),
    ("tandem import a --encoding utf-16le; tandem get n", 0, "=1 key stored\n1"),
    ("saved 'a\\tcaf\\351\\n'", 2, "line 1 is not valid UTF-8"),
    ("tandem import a --encoding windows-1252; tandem get a", 0, "=1 key stored\ncafé"),
    ("tandem import a --encoding latin1; tandem get a", 0, "=1 key stored\ncafé"),
    ("tandem import a --encoding nonsense", 2, "unknown encoding"),
    ("tandem import a --verbatim; tandem get a | od -An -tx1", 0, "=1 key stored\n 63 61 66 e9\n"),
    (
        "seq 5000 | sed 's,.*,many/&\\tcafé &,' >u; iconv -f utf-8 -t utf-16 u >a; \
         timeout 60 tandem import a --outstanding 1024; tandem get many/5000",
        0,
        "=5000 keys stored\ncafé 5000",
    ),
    // Empty lines, headers and titles.
    ("saved '\\n\\ne1\\t1\\n\\n \\ne2\\t2\\n\\n'", 0, "=2 keys stored\n"),
    ("saved 'key\\tvalue\\nh\\t1\\n'; tandem get key", 1, "line 1 is a header"),
    ("saved 'Key\\tValue\\r\\nh\\t1\\r\\n'", 0, "1 key stored"),
    ("saved 'May\\t\\nkey\\tvalue\\nh\\t1\\n'; tandem get May", 1, "1 key stored"),
    (
        "printf 'key\\tvalue\\n' >a; tandem import a --verbatim; tandem get key",
        0,
        "=1 key stored\nvalue",
    ),
    ("tandem scan key", 0, "=$'key'\tvalue\n"),
    ("tandem delete key", 0, "=deleted\n"),
    (": >a; tandem import a", 0, "=0 keys stored\n"),
    // Invalid lines.
    ("saved 'a 1\\n'", 2, "line 1 has no tab"),
    ("saved 'a,1\\n'", 2, "for commas use --csv"),
    ("saved 'ok\\t1\\nbad\\n'", 2, "1 key stored"),
    ("saved 'ok\\t1\\nbad\\n'", 2, "line 2 has no tab"),
    ("printf 'ok\\t1\\nbad\\n' >a; tandem import a -o json", 2, "\"done\":1"),
    ("saved 'a \\t1\\n'", 2, "key with spaces around it"),
    ("saved '\\t1\\n'", 2, "line 1 has no key"),
    ("saved 'a\\t\"x \"\"y\"\"\"\\n'", 2, "--csv=tab"),
    ("tandem import a --csv=tab; tandem get a", 0, "=1 key stored\nx \"y\""),
    ("saved 'wide\\t1\\t2\\n'", 0, "line 1 has more than two columns"),
    ("tandem get wide", 0, "=1\t2"),
    ("saved 'wide\\t1\\t\\t\\n'; tandem get wide", 0, "=1 key stored\n1"),
    ("saved 'twice\\t1\\ntwice\\t2\\n'; tandem get twice", 0, "2 keys stored\n2"),
    ("printf 'PK\\003\\004' >a.xlsx; tandem import a.xlsx", 2, "save it as CSV"),
    ("printf '\\037\\213\\010' >a.gz; tandem import a.gz", 2, "gunzip -c"),
    ("head -c 20000000 /dev/zero | tr '\\0' x | tandem import -", 2, "exceeds the maximum size"),
    (
        "mkdir -p redis/aof; printf '*1\\r\\n$4\\r\\nPING\\r\\n' >redis/aof/a.aof.1.incr.aof; \
         echo file >redis/aof/a.aof.manifest; tandem import redis/aof",
        2,
        "Redis append-only directory",
    ),
    ("tandem import redis", 0, "is stored as one value; it is a Redis file"),
    (
        "echo '{\"header\": {\"revision\": 9}, \"kvs\": [{\"key\": \"Y3V0\", \"value\": \"MQ==\", \
         \"create_revision\": 2, \"mod_revision\": 2}], \"more\": true, \"count\": 3000}' | \
         tandem import -",
        2,
        "1 key stored; the import is incomplete",
    ),
    // Spreadsheets.
    ("saved '\"key\"\\t\"value\"\\n\"q\"\\t\"one\"\\n'", 2, "--csv=tab"),
    ("tandem import a --csv=tab; tandem get q", 0, "1 key stored\none"),
    ("printf 'value,key\\ntwo,q\\n' >a.csv; tandem import a.csv; tandem get q", 0, "stored\ntwo"),
    ("printf 'q,\"one\\nr,two\\n' >a.csv; tandem import a.csv", 2, "line 1 has a quote that is"),
    (
        "printf 'key,value\\r\\nc1,1\\r\\nc2,\"a, b\"\\r\\n' >a.csv; tandem import a.csv",
        0,
        "2 keys stored",
    ),
    ("tandem get c2", 0, "=a, b"),
    (
        "printf 'c3;1,5\\r\\n;\\r\\n' >a.CSV; tandem import a.CSV; tandem get c3",
        0,
        "=1 key stored\n1,5",
    ),
    (
        "printf 'sep=;\\r\\nc4;1,5\\r\\n' >a.csv; tandem import a.csv; tandem get c4",
        0,
        "=1 key stored\n1,5",
    ),
    (
        "printf 'c5,\"two\\nlines\"\\n' | tandem import - --csv; tandem get c5",
        0,
        "=1 key stored\ntwo\nlines",
    ),
    ("printf 'a,1;2\\n' >a.csv; tandem import a.csv", 2, "specify the separator"),
    ("tandem import a.csv --csv=,; tandem get a", 0, "=1 key stored\n1;2"),
    ("printf 'a,1,2\\n' >a.csv; tandem import a.csv", 2, "has 3 columns"),
    ("printf 'a, 1\\n' >a.csv; tandem import a.csv", 2, "spaces around it"),
    (
        "printf 'a,\"1\\n' >a.csv; head -c 20000000 /dev/zero >>a.csv; tandem import a.csv",
        2,
        "unterminated quote",
    ),
    (
        "printf '\\357\\273\\277c6,1\\r\\n' >a.csv; tandem import a.csv; tandem get c6",
        0,
        "=1 key stored\n1",
    ),
    ("tandem import a --csv=ab", 2, "expected a single character"),
    // JSON.
    (
        "echo '{\"key\": \"j1\", \"value\": \"1\"}' | tandem import -; tandem get j1",
        0,
        "=1 key stored\n1",
    ),
    (
        "echo '{\"key\": \"j2\", \"value\": 2}' | tandem import -; tandem get j2",
        0,
        "=1 key stored\n2",
    ),
    ("echo '{\"key\": \"j3\", \"value_hex\": \"00ff\"}' | tandem import -", 0, "=1 key stored\n"),
    (
        "echo '{\"key\": \"j3\", \"value\": null}' | tandem import -",
        2,
        "a value that is not a string",
    ),
    ("echo '{\"a\": \"1\", \"b\": \"2\"}' | tandem import -", 2, "to_entries"),
    (
        "printf '{\\n  \"key\": \"a\",\\n  \"value\": 1\\n}\\n' | tandem import -",
        0,
        "=1 key stored\n",
    ),
    (
        r#"echo '{"key": "j4", "value": "1", "ttl": 9000}' | tandem import -; tandem ttl j4"#,
        0,
        "1 key stored\n2h ",
    ),
    ("tandem get j4 -o json | tandem import - --prefix t/; tandem ttl t/j4", 0, "stored\n2h "),
    ("echo '[{\"key\": \"a\", \"value\": \"1\"}]' | tandem import -", 2, "jq -c '.[]'"),
    // Dumps of other stores.
    (
        r#"echo '[{"key":"db/port","flags":0,"value":"NTQzMg=="}]' >a; tandem import a"#,
        0,
        "1 key stored",
    ),
    (
        r#"echo '{"kvs":[{"key":"ZGIvdXA=","value":"MQ==","lease":7},{"key":"ZGIv/w=="}]}' >a
           tandem import a"#,
        2,
        "1 key stored, 1 failed",
    ),
    ("tandem import a --leased skip", 0, "1 key stored"),
    ("tandem scan db/", 0, "=db/port\t5432\n$'db/\\xff'\t\n"),
    ("tandem import a --leased 150m; tandem ttl db/up", 0, "2 keys stored\n2h "),
    ("tandem import a --leased forever", 2, "skip, keep, or a TTL"),
    ("saved 'REDIS0010\\372\\tredis-ver\\377'", 2, "it is corrupt before byte"),
    ("tandem import a --verbatim", 2, "Redis RDB file"),
    // Exports that are imported again.
    (
        "tandem put \"$(printf 'rt/\\001')\" \"$(printf ' \\351\\r\\n\\\\')x\"; \
         tandem put rt/2 '\"\"'; \
         tandem export rt/ >a; tandem export rt/ -o json >b; tandem import a --prefix x/; \
         tandem export x/ | sed s,x/,, >c; cmp a c && echo same",
        0,
        "same\n",
    ),
    (
        "tandem import b --prefix y/; tandem export y/ | sed s,y/,, >c; cmp a c && echo same",
        0,
        "same\n",
    ),
    // Directories.
    (
        "mkdir -p d/sub; echo 1 >d/one; echo 2 >\"d/sub/two words\"; tandem import d --prefix d/; \
         tandem scan d/ --keys-only",
        0,
        "=2 keys stored\nd/one\nd/sub/two words\n",
    ),
    ("ln -s one d/link; ln -s nowhere d/broken; ln -s .. d/sub/up; tandem import d", 2, "d/broken"),
    ("tandem import d", 2, "3 keys stored, 2 failed"),
    ("tandem import d", 2, "link loop to"),
    (
        "mkdir -p cm/..2026; echo port=1 >cm/..2026/app.conf; ln -s ..2026 cm/..data; \
         ln -s ..data/app.conf cm/app.conf; tandem import cm; tandem get app.conf",
        0,
        "=1 key stored\nport=1\n",
    ),
    ("mkfifo d/pipe; tandem import d", 2, "d/pipe is not a regular file"),
    ("head -c 2000000 /dev/zero >d/large; tandem import d", 2, "size of 1048576 bytes"),
    ("mkdir none; tandem import none", 0, "=0 keys stored\n"),
    ("tandem import nowhere", 2, "nowhere"),
    ("tandem import d --outstanding 0", 2, "--outstanding"),
];
