//! Replaces the marked sections of a Markdown document, and leaves all other text unchanged.
//!
//! ```text
//!   <!-- report:latency -->
//!   (generated)
//!   <!-- /report:latency -->
//! ```

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

fn markers(name: &str) -> [String; 2] {
    [format!("<!-- report:{name} -->"), format!("<!-- /report:{name} -->")]
}

/// The section `name` with its markers. `body` ends with a newline.
pub fn section(name: &str, body: &str) -> String {
    let [begin, end] = markers(name);
    format!("{begin}\n\n{body}\n{end}\n")
}

/// Checks that `write` would find the section, so that a report fails before it measures.
pub fn check(path: &Path, name: &str) -> Result<()> {
    updated(path, name, "").map(drop)
}

/// Replaces the section `name` of the file.
pub fn write(path: &Path, name: &str, body: &str) -> Result<()> {
    let text = updated(path, name, body)?;
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

fn updated(path: &Path, name: &str, body: &str) -> Result<String> {
    let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    replace(&text, name, body).with_context(|| format!("updating {}", path.display()))
}

fn replace(text: &str, name: &str, body: &str) -> Result<String> {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let positions = |marker: &str| -> Vec<usize> {
        (0..lines.len()).filter(|&it| lines[it].trim_end() == marker).collect()
    };
    let [begin, end] = markers(name);
    match (&positions(&begin)[..], &positions(&end)[..]) {
        (&[first], &[last]) if first < last => {
            Ok([lines[..first].concat(), section(name, body), lines[last + 1..].concat()].concat())
        }
        _ => bail!("the file needs exactly one line '{begin}', and one line '{end}' after it"),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only the named section changes, and ambiguous markers change nothing.
    //! Method: small documents.

    use super::*;

    #[test]
    fn only_the_named_section_is_replaced() {
        let rest = "Text.\n<!-- report:ab -->\nkept\n<!-- /report:ab -->\n";
        let old = format!("# Title\n<!-- report:a -->\nold\n<!-- /report:a -->\n{rest}");
        let new = format!("# Title\n<!-- report:a -->\n\nnew\n\n<!-- /report:a -->\n{rest}");
        assert_eq!(replace(&old, "a", "new\n").expect("a section"), new);
        assert_eq!(replace(&new, "a", "new\n").expect("a section"), new);
    }

    #[test]
    fn missing_repeated_or_reversed_markers_are_refused() {
        let [begin, end] = markers("a").map(|it| it + "\n");
        let repeated = format!("{begin}{end}{begin}{end}");
        for text in [String::new(), begin.clone(), format!("{end}{begin}"), repeated] {
            let error = replace(&text, "a", "new\n").expect_err("no section");
            assert!(error.to_string().contains("<!-- report:a -->"), "{error}");
        }
    }
}
