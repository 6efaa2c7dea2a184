//! Build script of `tandem` and `tandem-certs`: provides the text that `--version` prints.
//!
//! It writes a Rust expression such as `"0.1.2 (abc1234)"` to `$OUT_DIR/version.rs`. The commit is
//! `$TANDEM_COMMIT` if that is set, otherwise git's `HEAD`, otherwise "unknown commit".
//!
//! Cargo rebuilds the whole package whenever this script reruns, so the script must not watch
//! `HEAD`. Instead, the expression reads the commit from the last line of the reflog at compile
//! time. Only the binaries include the expression, so only they are rebuilt after a commit.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// This file, relative to the root of the source tree.
const SCRIPT: &str = "src/build.rs";

/// Evaluates to `TEMPLATE`, with the commit from the last line of `LOG` between its parentheses.
/// A reflog line begins with `<old hash> <new hash>`. `git gc` can leave the reflog empty.
const FROM_REFLOG: &str = "
const TEXT: [u8; TEMPLATE.len()] = {
    let mut text = [0; TEMPLATE.len()];
    text.copy_from_slice(TEMPLATE.as_bytes());
    let mut at = LOG.len().saturating_sub(1);
    while at > 0 && LOG[at - 1] != b'\\n' { at -= 1; }
    while at < LOG.len() && LOG[at] != b' ' { at += 1; }
    let mut digit = 1;
    while digit <= 7 && at + digit < LOG.len() {
        text[TEMPLATE.len() - 9 + digit] = LOG[at + digit];
        digit += 1;
    }
    text
};
match std::str::from_utf8(&TEXT) { Ok(text) if !LOG.is_empty() => text, _ => UNKNOWN }
";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=TANDEM_COMMIT");
    let package = env::current_dir()?;
    // A relative path stays valid when the tree is moved together with its build directory.
    let depth = package.ancestors().position(|it| it.join(SCRIPT).exists()).unwrap_or(0);
    let root = PathBuf::from(format!("./{}", "../".repeat(depth)));
    let expression = match env::var("TANDEM_COMMIT") {
        Ok(commit) if !commit.is_empty() => literal(&commit),
        _ => from_git(&root).unwrap_or_else(|| literal("unknown commit")),
    };
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out).join("version.rs"), expression)
}

fn literal(commit: &str) -> String {
    format!("{:?}", format!("{} ({commit})", env!("CARGO_PKG_VERSION")))
}

fn from_git(root: &Path) -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    if !root.join(".git").exists() {
        return None;
    }
    let head = git(root, &["rev-parse", "HEAD"])?;
    let commit = head.get(..7)?;
    let path_of = |name| git(root, &["rev-parse", "--git-path", name]).map(|it| root.join(it));
    let reflog = path_of("logs/HEAD")?;
    let log = fs::read_to_string(&reflog).unwrap_or_default();
    if log.lines().last().and_then(|it| it.split(' ').nth(1)) != Some(&head) {
        // Without a usable reflog, rebuild the package whenever a reference changes.
        ["HEAD", "refs", "packed-refs"].into_iter().filter_map(path_of).for_each(|it| watch(&it));
        return Some(literal(commit));
    }
    // These files never change, but they disappear with the repository or the worktree.
    let worktree = root.join(".git");
    watch(&if worktree.is_file() { worktree } else { path_of("description")? });
    let base = if reflog.is_absolute() { "" } else { "env!(\"CARGO_MANIFEST_DIR\"), \"/\", " };
    Some(format!(
        "{{\nconst LOG: &[u8] = include_bytes!(concat!({base}{:?}));\n\
         const TEMPLATE: &str = {};\nconst UNKNOWN: &str = {};{FROM_REFLOG}}}",
        reflog.to_str()?,
        literal(commit),
        literal("unknown commit"),
    ))
}

/// Reruns this script when `path` changes. Cargo would always rerun it for a missing path.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(root).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
