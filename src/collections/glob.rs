//! Redis's glob patterns: `*`, `?`, `[a-c]`, `[^x]`, and `\` to escape a character.

/// Whether `text` matches the pattern, in O(pattern length * text length).
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut offset) = (0, 0);
    // Backtracking point: the pattern offset after the last `*`, and the text offset to retry from.
    let mut backtrack: Option<(usize, usize)> = None;
    loop {
        let matched = match pattern.get(at) {
            Some(b'*') => {
                backtrack = Some((at + 1, offset));
                at += 1;
                continue;
            }
            Some(_) => text.get(offset).and_then(|&byte| match_token(&pattern[at..], byte)),
            None if offset == text.len() => return true,
            None => None,
        };
        match (matched, backtrack) {
            (Some(length), _) => {
                at += length;
                offset += 1;
            }
            (None, Some((after_star, start))) if start < text.len() => {
                backtrack = Some((after_star, start + 1));
                (at, offset) = (after_star, start + 1);
            }
            (None, _) => return false,
        }
    }
}

/// The literal prefix that all matching keys share.
#[must_use]
pub fn prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
                prefix.push(*literal);
                pattern = rest;
            }
        }
    }
}

/// The length of the pattern's first token, if the token matches `byte`.
fn match_token(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', rest @ ..] => {
            let is_negated = rest.first() == Some(&b'^');
            let mut at = usize::from(is_negated);
            let mut is_member = false;
            while let Some(&first) = rest.get(at) {
                let (low, high, length) = match rest[at..] {
                    [b']', ..] => break,
                    [b'\\', escaped, ..] => (escaped, escaped, 2),
                    [low, b'-', high, ..] if high != b']' => (low.min(high), low.max(high), 3),
                    _ => (first, first, 1),
                };
                is_member |= (low..=high).contains(&byte);
                at += length;
            }
            (is_member != is_negated).then_some((at + 2).min(pattern.len()))
        }
        [first, ..] => (*first == byte).then_some(1),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: patterns match as in Redis, without exponential backtracking.
    //! Method: the examples of Redis's documentation, and a pathological pattern.

    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, is_match) in [
            ("*", "", true),
            ("h?llo", "hallo", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hbllo", true),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("user:*:name", "user:7:x:name", true),
            ("user:*:name", "user:7:names", false),
            ("[abc", "b", true),
            ("foo*", "barfoo", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), is_match, "{pattern} {text}");
        }
        assert_eq!(prefix(b"user:*:name"), b"user:");
        assert_eq!(prefix(b"a\\*b/[x]"), b"a*b/");
        let (pattern, text) = ("a*".repeat(40), "a".repeat(60) + "b");
        assert!(!matches((pattern + "c").as_bytes(), text.as_bytes()));
    }
}
