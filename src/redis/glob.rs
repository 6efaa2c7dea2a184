//! Patterns of keys: `*`, `?`, `[a-c]`, `[^x]`, and `\` before a character that stands for itself.

/// Whether `text` is as the pattern says. The time grows with the product of both lengths at most.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut place) = (0, 0);
    // Where the last star was, and where the text behind it begins: tried again one byte later.
    let mut again: Option<(usize, usize)> = None;
    loop {
        let step = match pattern.get(at) {
            Some(b'*') => {
                again = Some((at + 1, place));
                at += 1;
                continue;
            }
            Some(_) => text.get(place).and_then(|&byte| one(&pattern[at..], byte)),
            None if place == text.len() => return true,
            None => None,
        };
        match (step, again) {
            (Some(length), _) => {
                at += length;
                place += 1;
            }
            (None, Some((behind, begun))) if begun < text.len() => {
                again = Some((behind, begun + 1));
                (at, place) = (behind, begun + 1);
            }
            (None, _) => return false,
        }
    }
}

/// What every matching key begins with.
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

/// The length of the pattern's first part, if `byte` is as it says.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', rest @ ..] => {
            let is_not = rest.first() == Some(&b'^');
            let mut at = usize::from(is_not);
            let mut is_in = false;
            while let Some(&first) = rest.get(at) {
                let (low, high, length) = match rest[at..] {
                    [b']', ..] => break,
                    [b'\\', escaped, ..] => (escaped, escaped, 2),
                    [low, b'-', high, ..] if high != b']' => (low.min(high), low.max(high), 3),
                    _ => (first, first, 1),
                };
                is_in |= (low..=high).contains(&byte);
                at += length;
            }
            (is_in != is_not).then_some((at + 2).min(pattern.len()))
        }
        [first, ..] => (*first == byte).then_some(1),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: patterns match as in Redis, and none takes long.
    //! Method: patterns of its documentation, and one that has too many ways to match.

    use super::*;

    #[test]
    fn patterns_match_what_they_say() {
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
