//! The shell sessions in the tutorial and the guides.
//!
//! Goal: every command works, and prints the documented output.
//! Method: the `console` blocks of a page run in one shell, in private network and PID namespaces.
//! Numbers may differ, and `...` matches any lines or words. `.ci/run` covers the README's
//! `tools/quickstart` and `tools/test`, and `tools/interop job-guide` its demo and its example.

use super::page_session::{Example, MOCKS, Shell, examples, matches};
use crate::cluster::harness::{RECOVERY_TIMEOUT, wait};

/// Runs `preparation`, and then the commands of `page`.
fn run(preparation: &str, page: &str) {
    let examples = examples(page);
    assert!(examples.len() >= 5, "the page has lost its session");
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mut shell = Shell::start(directory.path());
    assert_eq!(shell.run(preparation), Ok(Vec::new()));
    for Example { command, output } in examples {
        let mut check = || {
            let lines = shell.run(&command)?;
            let found: Vec<&str> = lines.iter().map(String::as_str).collect();
            if matches(&output, &found) { Ok(()) } else { Err(format!("{found:#?}")) }
        };
        // The output of these commands depends on the time.
        if command == "tandem status" || command.starts_with("tandem ttl ") {
            wait::until(&command, RECOVERY_TIMEOUT, check);
        } else {
            check().unwrap_or_else(|error| panic!("`{command}`: {error}"));
        }
    }
}

#[test]
fn the_tutorial_works() {
    run("true", include_str!("../../../docs/tutorial.md"));
}

#[test]
fn the_guide_to_namespaces_works() {
    let start = "tandem example-config > cluster.toml && tandem-certs init > init.log 2>&1 && \
                 { tandem --role meta 2> meta.log & } && tandem wait --ready";
    run(start, include_str!("../../../docs/namespaces.md"));
}

/// `tools/interop deploy-guide` also runs the two sections that need Valkey and a minute.
#[test]
fn three_hosts_are_set_up_in_a_dozen_commands_and_a_dead_one_is_replaced() {
    let page = include_str!("../../../docs/deploy.md");
    let split = |heading| page.split_once(heading).expect("the section exists");
    assert!(examples(split("## Archive the data").0).len() <= 12);
    let page =
        [split("## Migrate from Valkey or Redis").0, split("## The Redis sidecar").1].concat();
    // Each host must have only its own keys, and the new host a sidecar in its own name.
    let keys = r#"```console
$ ssh root@node-2 "find /etc -name '*.key' | sort"
/etc/tandem/certs/meta.key
/etc/tandem/certs/server-2.key
/etc/tandem/sidecar/client-node-sidecar.key
/etc/tandem/sidecar/node-sidecar.tls.key
$ ssh root@app-1 "find /etc -name '*.key'"
/etc/tandem/sidecar/client-app.key
$ ssh root@node-4 cat /etc/tandem/sidecar/node-sidecar.tls.pem | cmp - certs/redis-node-4.pem
$ tandem status
...
replicas: 2; last backup: 2026-12-30T09:14:02Z ...
...
$ test ! -e certs/redis-node-1.key
$ exec 3<>/dev/tcp/node-4/26379 && printf 'sentinel get-master-addr-by-name mymaster\r\n' >&3
$ head -n 5 <&3 | tr -d '\r' | grep -cx -e node-4 -e 6378 | grep -qx 2
$ tandem namespace create wiki | grep -q '^rediss://wiki:tandem_[0-9a-f]*@node-[234]:6378$'
```"#;
    // The bundle of another CA must change nothing.
    let other = "```console\n$ tandem setup node-4 node-2 node-3 --dir other\n...\n\
                 $ ! ssh root@node-2 sh < other/bundles/node-2.sh\n\
                 sh: this bundle has another CA ...\n$ tandem setup --renew\n...\n\
                 $ ssh root@node-2 sh < bundles/node-2.sh\n...\n```";
    run(&format!("source '{MOCKS}/network.sh'"), &format!("{page}{keys}{other}"));
}

#[test]
fn the_first_sidecar_bundle_installs_renews_and_removes_the_keys_of_its_users() {
    let session = r#"```console
$ tandem setup node-1 node-2 node-3
...
$ printf '[[client]]\nname = "shop"\n' >> cluster.toml
$ tandem setup | grep bundles/sidecar
bundles/sidecar-app.sh   Redis sidecar on port 6379, with the keys of 1 other client
bundles/sidecar-shop.sh  Redis sidecar on port 6380
$ hash=$(printf secret | sha256sum | cut -c 1-64)
$ printf '[[user]]\nname = "%s"\npassword_sha256 = "%s"\n' shop $hash app $hash > users.toml
$ scp ~/.cargo/bin/tandem users.toml bundles/sidecar-app.sh root@app-1:
$ ssh root@app-1 'TANDEM_RESP_USERS=$PWD/users.toml sh sidecar-app.sh tandem'
tandem-sidecar@app.service is running
$ ssh root@app-1 timeout 60 redis-cli auth shop secret
OK
$ installed() { ssh root@app-1 cat /etc/tandem/sidecar/client-app.users/client-shop.pem; }
$ tandem setup --renew
...
$ ! installed | cmp -s - certs/client-shop.pem
$ ssh root@app-1 sh < bundles/sidecar-app.sh
...
$ installed | cmp - certs/client-shop.pem
$ printf '[access]\napp = { write = ["a"] }\nshop = { write = [""] }\n' >> cluster.toml
$ tandem setup | grep bundles/sidecar
bundles/sidecar-app.sh   Redis sidecar on port 6379
bundles/sidecar-shop.sh  Redis sidecar on port 6380
$ ssh root@app-1 sh < bundles/sidecar-app.sh
...
$ ssh root@app-1 "find /etc -name '*.key'"
/etc/tandem/sidecar/client-app.key
```"#;
    run(&format!("source '{MOCKS}/network.sh'"), session);
}

#[test]
fn node_sidecars_are_added_to_a_cluster_renewed_and_removed() {
    let session = r#"```console
$ tandem setup node-1 node-2 --witness node-3 > without.log
$ ! grep -e rediss -e 'sidecar$' without.log
$ cp cluster.toml without.toml
$ tandem setup --sidecars
bundles/node-1.sh       metaserver 1, server 1, Redis sidecar
bundles/node-2.sh       metaserver 2, server 2, Redis sidecar
bundles/node-3.sh       metaserver 3 (witness)
bundles/sidecar-app.sh  Redis sidecar on port 6379
bundles/archiver.sh     archiver
...
$ cp -r certs first
$ tandem setup node-1 node-2 --witness node-3 --sidecars | grep -q '^Sentinels.* node-2:26379 '
$ diff -r certs first
$ scp ~/.cargo/bin/tandem bundles/node-1.sh root@node-1:
$ ssh root@node-1 sh node-1.sh tandem
...
tandem-sidecar@node-sidecar.service is running
$ settings() { ssh root@node-1 "$* /etc/tandem/sidecar/node-sidecar.env"; }
$ settings 'echo TANDEM_RESP_SERVICES=shop >>' && settings cat > edited.env
$ tandem setup --renew -o json | grep -q '"rediss://NAMESPACE:PASSWORD@node-1:6378"'
$ ! cmp -s certs/redis-node-1.pem first/redis-node-1.pem
$ cmp certs/node-sidecar.password first/node-sidecar.password
$ ssh root@node-1 sh < bundles/node-1.sh
...
$ settings cat | cmp - edited.env
$ ssh root@node-1 cat /etc/tandem/sidecar/node-sidecar.tls.pem | cmp - certs/redis-node-1.pem
$ cp without.toml cluster.toml && tandem setup
...
$ ssh root@node-1 sh < bundles/node-1.sh
...
tandem-sidecar@node-sidecar.service is stopped and disabled
$ ssh root@node-1 ls /etc/tandem/sidecar
ca.pem
$ cp certs/meta.pem certs/redis-node-2.pem && tandem setup --replace node-2=node-4
...
$ cmp certs/meta.pem certs/redis-node-2.pem
```"#;
    run(&format!("source '{MOCKS}/network.sh'"), session);
}

#[test]
fn output_that_differs_in_more_than_numbers_is_detected() {
    let expected = ["stored, revision 0.1", "...", "done"].map(str::to_owned);
    assert!(matches(&expected, &["stored,  revision 0.27", "a", "b", "done"]));
    assert!(!matches(&expected, &["saved, revision 0.1", "done"]));
    assert!(!matches(&expected, &["stored, revision 0.1", "done", "more"]));
}
