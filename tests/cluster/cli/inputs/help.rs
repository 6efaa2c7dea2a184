//! The examples in `--help`.
//!
//! Goal: every command under "Examples:" succeeds on a cluster like the example cluster.
//! Method: find all commands through their man pages, and run the examples of each in order.

use std::fs;

use tandem_local::ClusterSpec;

use super::shell;
use crate::cluster::harness::TestCluster;

#[test]
fn the_examples_in_the_help_succeed() {
    let plan = ClusterSpec { servers: 3, key_sets: 8, ..ClusterSpec::default() };
    let cluster = TestCluster::start_healthy(&plan);
    let run = |line: &str| {
        let (code, output) = shell(&cluster, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    run("tandem manual man");
    let directory = cluster.directory().join("man");
    let mut pages: Vec<_> =
        fs::read_dir(directory).expect("the pages").map(|it| it.expect("a page").path()).collect();
    pages.sort();
    let mut count = 0;
    for page in pages {
        let text = fs::read_to_string(&page).expect("a page");
        if !text.contains(".SH \"EXAMPLES\"\n.nf\n") {
            continue;
        }
        // Unlike the page's name, the synopsis shows which dashes belong to a command's name.
        let synopsis = text.split_once(".SH SYNOPSIS\n\\fB").and_then(|it| it.1.split_once("\\fR"));
        let command = synopsis.expect(&text).0.replace("\\-", "-");
        let help = run(&format!("{command} --help"));
        let (_, examples) = help.split_once("\nExamples:\n").expect(&help);
        let examples = examples.lines().take_while(|it| !it.is_empty());
        for example in examples.filter(|it| !it.ends_with("until Ctrl-C")) {
            run(example);
            count += 1;
        }
        run("tandem wait --ready");
    }
    assert!(count >= 40, "{count} examples");
}
