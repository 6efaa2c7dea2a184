//! Lua 5.1 patterns, matched by backtracking with an explicit stack and under a budget.
//!
//! As in Lua, a malformed part of a pattern is an error only when matching reaches it.

use std::ops::Range;

use super::budget::ScriptBudget;

const CAPTURES_MAX: usize = 32;

/// A pattern needs at most one choice for each quantifier and each parenthesis.
const CHOICES_MAX: usize = 10_000;

/// Bytes of subject or pattern that are examined between two checks of the budget.
const WORK_PER_CHECK: usize = 16 << 10;

#[derive(Debug)]
pub enum LuaPatternError {
    Invalid(&'static str),
    /// The budget has stopped the script.
    Stopped,
}

type MatchResult<T> = Result<T, LuaPatternError>;

/// A capture, with offsets into the subject.
#[derive(Clone, Debug)]
pub enum LuaPatternCapture {
    Open(usize),
    Closed(Range<usize>),
    Position(usize),
}

/// Offsets into the subject and the pattern.
#[derive(Clone, Copy)]
struct MatchPosition {
    at: usize,
    item: usize,
}

/// The backtracking step to take when the rest of the pattern does not match.
enum BacktrackStep {
    /// `*`, `+` and `?`: give back one character, down to the offset `shortest`.
    Shorter {
        last: MatchPosition,
        shortest: usize,
    },
    /// `-`: take one more character of the class.
    Longer {
        last: MatchPosition,
        class: Range<usize>,
    },
    DropCapture,
    Reopen {
        capture: usize,
        start: usize,
    },
}

pub struct LuaPatternMatcher<'a> {
    subject: &'a [u8],
    pattern: &'a [u8],
    budget: &'a ScriptBudget,
    captures: Vec<LuaPatternCapture>,
    choices: Vec<BacktrackStep>,
    work: usize,
}

impl<'a> LuaPatternMatcher<'a> {
    /// `pattern` is without its anchor `^`.
    pub fn new(
        subject: &'a [u8],
        pattern: &'a [u8],
        budget: &'a ScriptBudget,
    ) -> LuaPatternMatcher<'a> {
        LuaPatternMatcher {
            subject,
            pattern,
            budget,
            captures: Vec::new(),
            choices: Vec::new(),
            work: 0,
        }
    }

    /// The captures of the last match.
    pub fn captures(&self) -> &[LuaPatternCapture] {
        &self.captures
    }

    /// The first match that starts at `from` or, unless it is anchored, later.
    pub fn find(&mut self, from: usize, anchored: bool) -> MatchResult<Option<Range<usize>>> {
        for start in (from..=self.subject.len()).take(if anchored { 1 } else { usize::MAX }) {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    fn match_at(&mut self, start: usize) -> MatchResult<Option<usize>> {
        self.captures.clear();
        self.choices.clear();
        let mut place = MatchPosition { at: start, item: 0 };
        while place.item < self.pattern.len() {
            self.charge(1)?;
            if self.choices.len() > CHOICES_MAX {
                return Err(LuaPatternError::Invalid("pattern too complex"));
            }
            let next = match self.advance(place)? {
                None => self.backtrack()?,
                next => next,
            };
            let Some(next) = next else { return Ok(None) };
            place = next;
        }
        Ok(Some(place.at))
    }

    fn charge(&mut self, work: usize) -> MatchResult<()> {
        self.work += work;
        if self.work >= WORK_PER_CHECK {
            self.work = 0;
            self.budget.check().map_err(|_| LuaPatternError::Stopped)?;
        }
        Ok(())
    }

    /// Matches one item of the pattern.
    fn advance(
        &mut self,
        MatchPosition { at, item }: MatchPosition,
    ) -> MatchResult<Option<MatchPosition>> {
        let then = |at, width| MatchPosition { at, item: item + width };
        Ok(match self.pattern[item..] {
            [b'(', b')', ..] => {
                self.open(LuaPatternCapture::Position(at)).map(|()| Some(then(at, 2)))?
            }
            [b'(', ..] => self.open(LuaPatternCapture::Open(at)).map(|()| Some(then(at, 1)))?,
            [b')', ..] => self.close(at).map(|()| Some(then(at, 1)))?,
            [b'$'] => (at == self.subject.len()).then(|| then(at, 1)),
            [b'%', b'b', open, close, ..] => self.balanced(at, open, close)?.map(|it| then(it, 4)),
            [b'%', b'b', ..] => return Err(LuaPatternError::Invalid("unbalanced pattern")),
            [b'%', b'f', b'[', ..] => {
                let end = self.class_end(item + 2)?;
                let set = &self.pattern[item + 2..end];
                // Both ends of the subject count as NUL.
                let byte =
                    |at: Option<usize>| *at.and_then(|it| self.subject.get(it)).unwrap_or(&0);
                let is_frontier =
                    !in_class(byte(at.checked_sub(1)), set) && in_class(byte(Some(at)), set);
                is_frontier.then_some(MatchPosition { at, item: end })
            }
            [b'%', b'f', ..] => {
                return Err(LuaPatternError::Invalid("missing '[' after '%f' in pattern"));
            }
            [b'%', digit @ b'0'..=b'9', ..] => self.repeated(at, digit)?.map(|it| then(it, 2)),
            _ => self.quantified(at, item)?,
        })
    }

    /// Matches a character class with its quantifier.
    fn quantified(&mut self, at: usize, item: usize) -> MatchResult<Option<MatchPosition>> {
        let class = item..self.class_end(item)?;
        let after = class.end + 1;
        let (count_min, count_max) = match self.pattern.get(class.end) {
            Some(b'?') => (0, 1),
            Some(b'*') => (0, usize::MAX),
            Some(b'+') => (1, usize::MAX),
            Some(b'-') => {
                let last = MatchPosition { at, item: after };
                self.choices.push(BacktrackStep::Longer { last, class });
                return Ok(Some(last));
            }
            _ => {
                let next = MatchPosition { at: at + 1, item: class.end };
                return Ok(self.is_at(at, &class)?.then_some(next));
            }
        };
        let mut count = 0;
        while count < count_max && self.is_at(at + count, &class)? {
            count += 1;
        }
        let last = MatchPosition { at: at + count, item: after };
        if count > count_min {
            self.choices.push(BacktrackStep::Shorter { last, shortest: at + count_min });
        }
        Ok((count >= count_min).then_some(last))
    }

    /// The next place to try, if any choice is left.
    fn backtrack(&mut self) -> MatchResult<Option<MatchPosition>> {
        while let Some(choice) = self.choices.pop() {
            match choice {
                BacktrackStep::Shorter { mut last, shortest } => {
                    last.at -= 1;
                    if last.at > shortest {
                        self.choices.push(BacktrackStep::Shorter { last, shortest });
                    }
                    return Ok(Some(last));
                }
                BacktrackStep::Longer { mut last, class } => {
                    if self.is_at(last.at, &class)? {
                        last.at += 1;
                        self.choices.push(BacktrackStep::Longer { last, class });
                        return Ok(Some(last));
                    }
                }
                BacktrackStep::DropCapture => drop(self.captures.pop()),
                BacktrackStep::Reopen { capture, start } => {
                    self.captures[capture] = LuaPatternCapture::Open(start)
                }
            }
        }
        Ok(None)
    }

    fn open(&mut self, capture: LuaPatternCapture) -> MatchResult<()> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(LuaPatternError::Invalid("too many captures"));
        }
        self.captures.push(capture);
        self.choices.push(BacktrackStep::DropCapture);
        Ok(())
    }

    fn close(&mut self, at: usize) -> MatchResult<()> {
        for (index, capture) in self.captures.iter_mut().enumerate().rev() {
            if let LuaPatternCapture::Open(start) = *capture {
                *capture = LuaPatternCapture::Closed(start..at);
                self.choices.push(BacktrackStep::Reopen { capture: index, start });
                return Ok(());
            }
        }
        Err(LuaPatternError::Invalid("invalid pattern capture"))
    }

    /// The end of the balanced text (`%b`) that starts at `at`.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> MatchResult<Option<usize>> {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        for index in at + 1..self.subject.len() {
            self.charge(1)?;
            if self.subject[index] == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(index + 1));
                }
            } else if self.subject[index] == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// The end of a backreference (`%1`) that starts at `at`.
    fn repeated(&mut self, at: usize, digit: u8) -> MatchResult<Option<usize>> {
        let range = match digit.checked_sub(b'1').and_then(|it| self.captures.get(usize::from(it)))
        {
            Some(LuaPatternCapture::Closed(range)) => range.clone(),
            Some(LuaPatternCapture::Position(_)) => return Ok(None),
            Some(LuaPatternCapture::Open(_)) | None => {
                return Err(LuaPatternError::Invalid("invalid capture index"));
            }
        };
        self.charge(range.len())?;
        let end = at + range.len();
        Ok(self.subject[at..].starts_with(&self.subject[range]).then_some(end))
    }

    /// The offset after the character class that starts at `item`.
    fn class_end(&mut self, item: usize) -> MatchResult<usize> {
        let mut end = match self.pattern[item..] {
            [b'%'] => return Err(LuaPatternError::Invalid("malformed pattern (ends with '%')")),
            [b'%', ..] => return Ok(item + 2),
            [b'[', b'^', ..] => item + 2,
            [b'[', ..] => item + 1,
            _ => return Ok(item + 1),
        };
        // The first character of a set may be `]`.
        loop {
            self.charge(1)?;
            end += match self.pattern.get(end) {
                None => return Err(LuaPatternError::Invalid("malformed pattern (missing ']')")),
                Some(b'%') => 2,
                Some(_) => 1,
            };
            if self.pattern.get(end) == Some(&b']') {
                return Ok(end + 1);
            }
        }
    }

    /// Whether the subject has a character of the class at this offset.
    fn is_at(&mut self, at: usize, class: &Range<usize>) -> MatchResult<bool> {
        self.charge(class.len())?;
        Ok(self.subject.get(at).is_some_and(|it| in_class(*it, &self.pattern[class.clone()])))
    }
}

fn in_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => in_named_class(byte, *name),
        [b'[', b'^', set @ .., b']'] => !in_set(byte, set),
        [b'[', set @ .., b']'] => in_set(byte, set),
        literal => literal == [byte],
    }
}

fn in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let is_member;
        (is_member, set) = match set {
            [] => return false,
            // After a range that ends in `%`, Lua takes the closing bracket as escaped.
            [b'%'] => return byte == b']',
            [b'%', name, rest @ ..] => (in_named_class(byte, *name), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

/// The classes of the C locale. An upper-case name is the complement.
fn in_named_class(byte: u8, name: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member == name.is_ascii_lowercase()
}
