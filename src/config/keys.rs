//! `[[keys]]`: the key prefixes whose writes are acknowledged by the primary alone.

use tandem_protocol::message::{KeyRules, OnPending};
use tandem_protocol::settings::KEY_RULES_MAX;
use tandem_protocol::types::Key;

use super::error::ConfigError;
use super::schema::KEY_RULE;
use super::section::TomlSection;

const PREFIX_BYTES_MAX: usize = 1 << 10;

pub(super) fn key_rules(root: &TomlSection<'_>) -> Result<KeyRules, ConfigError> {
    let mut rules: Vec<(Key, _)> = Vec::new();
    for (table, span) in root.tables("keys")? {
        let section = TomlSection::new(root.source, "keys", KEY_RULE, table, span)?;
        let wrong = |key, problem, remedy: &str| Err(section.error_at(key, problem, remedy));
        let prefix = section.required("prefix", section.text("prefix")?)?;
        let prefix = Key::copy_from_slice(prefix.get_ref().as_bytes());
        if rules.len() == KEY_RULES_MAX || prefix.len() > PREFIX_BYTES_MAX {
            let remedy = format!(
                "use at most {KEY_RULES_MAX} prefixes of up to {PREFIX_BYTES_MAX} bytes each"
            );
            return wrong("prefix", "too many prefixes, or the prefix is too long", &remedy);
        }
        if rules.iter().any(|it| it.0 == prefix) {
            return wrong("prefix", "duplicate prefix", "remove one of the [[keys]] sections");
        }
        let is_primary_only = section.choice("ack", [("every", false), ("primary", true)])?;
        let is_primary_only = section.required("ack", is_primary_only)?;
        let on_pending = section
            .choice("on_pending", [("wait", OnPending::Wait), ("refuse", OnPending::Refuse)])?;
        if on_pending.is_some() && !is_primary_only {
            return wrong("on_pending", "requires ack = \"primary\"", "remove this line");
        }
        rules.push((prefix, is_primary_only.then_some(on_pending.unwrap_or(OnPending::Wait))));
    }
    Ok(KeyRules(rules))
}

#[cfg(test)]
mod tests {
    //! Goal: the longest matching prefix applies, and errors are specific.
    //! Method: a minimal file with different entries.

    use tandem_protocol::message::Command;

    use super::*;
    use crate::tests::parse_minimal;

    fn parse(entries: &[&str]) -> Result<KeyRules, String> {
        let sections = format!("[[keys]]\n{}", entries.join("\n[[keys]]\n"));
        parse_minimal("", &sections).map(|config| config.key_rules().clone())
    }

    #[test]
    fn the_longest_prefix_matches() {
        let rules = parse(&[
            "prefix = 'ab'\nack = 'every'",
            "prefix = 'a'\nack = 'Primary'",
            "prefix = 'abc'\nack = 'primary'\non_pending = 'refuse'",
        ]);
        let rules = rules.expect("the file is valid");
        let of = |key: &'static str| rules.primary_only_rule(&Command::Delete { key: key.into() });
        let expected = [None, Some(OnPending::Wait), None, Some(OnPending::Refuse)];
        assert_eq!(["b", "ax", "abx", "abcx"].map(of), expected);
        assert_eq!(rules.primary_only_rule(&Command::Get { key: "a".into() }), None);
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (entries, expected) in [
            (&["ack = 'primary'"][..], "prefix"),
            (&["prefix = 'a'\nack = 'one'"], "\"every\" or \"primary\""),
            (&["prefix = 'a'\nack = 'every'\non_pending = 'wait'"], "requires ack"),
            (&["prefix = 'a'\nack = 'every'"; 2], "duplicate prefix"),
        ] {
            let error = parse(entries).expect_err("the file is invalid");
            assert!(error.contains(expected), "{entries:?}: {error}");
        }
    }
}
