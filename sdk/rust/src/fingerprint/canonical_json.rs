//! Canonical form (RFC 8785) of JSON bodies, limited to the members that a selection takes.
//!
//! A parser of its own, because generic parsers lose what decides whether two bodies can be compared safely: duplicate
//! members, and digits of a number that a double rounds. The text is read once and written straight to the output.
//!
//! Not included: a document tree, and reasons for a rejection. The caller falls back to the bytes of the body.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use super::MAX_JSON_DEPTH;
use super::selection::{Members, Scope};

/// A canonical form.
pub(super) struct Canonical {
    /// The canonical text, UTF-8.
    pub(super) text: Vec<u8>,
    /// Whether this is the whole body, because the selection's `Only` matches nothing in it.
    pub(super) whole: bool,
}

/// How numbers are written.
#[derive(Clone, Copy)]
pub(super) enum Numbers {
    /// As ECMAScript writes a double. A number that a double cannot represent exactly has no canonical form. Version 1.
    Double,
    /// As exact decimal numbers. Version 2.
    Exact,
}

/// Largest absolute exponent of ten of a number that is written exactly. No service computes with larger ones, and
/// every language reads it as a plain integer.
const MAX_EXPONENT: i64 = 999_999_999;

/// Returns the canonical form of the part of `body` that `members` takes; `None` if the body has no safe canonical
/// form, as the module of each version defines it.
pub(super) fn canonicalize(body: &[u8], members: &Members, numbers: Numbers) -> Option<Canonical> {
    let text = std::str::from_utf8(body).ok()?;
    let taken = Reader::read(text, members, numbers)?;
    match members {
        Members::Only(_) if !taken.matched => {
            Some(Canonical { text: Reader::read(text, &Members::All, numbers)?.out, whole: true })
        }
        Members::All | Members::Without(_) | Members::Only(_) => Some(Canonical { text: taken.out, whole: false }),
    }
}

/// Parser state: reads `text` from `at` on, and appends the canonical form of what is taken to `out`.
struct Reader<'a> {
    text: &'a str,
    at: usize,
    members: &'a Members,
    numbers: Numbers,
    matched: bool,
    out: Vec<u8>,
    scratch: Vec<u8>,
    /// The members of all objects that are open, the innermost last. A list for each object would be an allocation.
    open_members: Vec<Member<'a>>,
}

/// A parsed member of an object: its name, and its range in `out` (empty if it is excluded).
struct Member<'a> {
    name: Cow<'a, str>,
    written: Range<usize>,
}

impl<'a> Reader<'a> {
    fn read(text: &'a str, members: &'a Members, numbers: Numbers) -> Option<Self> {
        let out = Vec::with_capacity(text.len());
        let (scratch, open_members) = (Vec::new(), Vec::new());
        let mut reader = Self { text, at: 0, members, numbers, matched: false, out, scratch, open_members };
        reader.blanks();
        reader.value(members.root(), 0)?;
        reader.blanks();
        (reader.at == text.len()).then_some(reader)
    }

    /// Reads one value; `depth` is the number of containers around it.
    fn value(&mut self, scope: Scope, depth: usize) -> Option<()> {
        match self.peek()? {
            b'{' => self.object(scope, depth),
            b'[' => self.array(scope, depth),
            b'"' => self.string(|_, _| {}).map(drop),
            b't' => self.literal("true"),
            b'f' => self.literal("false"),
            b'n' => self.literal("null"),
            _ => self.number(scope),
        }
    }

    fn object(&mut self, scope: Scope, depth: usize) -> Option<()> {
        self.open(b'{', depth)?;
        let start = self.out.len();
        let first = self.open_members.len();
        if self.eat(b'}') {
            return self.close_object(start, first);
        }
        loop {
            self.blanks();
            let from = self.out.len();
            let name = self.name()?;
            self.blanks();
            self.expect(b':')?;
            self.blanks();
            let child = self.child(scope, depth, &name);
            self.out.push(b':');
            self.value(child, depth + 1)?;
            self.drop_excluded(child, from);
            self.open_members.push(Member { name, written: from..self.out.len() });
            self.blanks();
            if self.eat(b',') {
                continue;
            }
            self.expect(b'}')?;
            return self.close_object(start, first);
        }
    }

    /// Sorts the members from `first` on, which are written from `start` on. `None` if a name occurs twice.
    fn close_object(&mut self, start: usize, first: usize) -> Option<()> {
        let members = self.open_members.get_mut(first..)?;
        members.sort_unstable_by(|a, b| compare_names(&a.name, &b.name));
        if !members.is_sorted_by(|a, b| a.name != b.name) {
            return None;
        }
        self.scratch.clear();
        self.scratch.push(b'{');
        for member in self.open_members.drain(first..).filter(|member| !member.written.is_empty()) {
            if self.scratch.len() > 1 {
                self.scratch.push(b',');
            }
            self.scratch.extend_from_slice(self.out.get(member.written)?);
        }
        self.scratch.push(b'}');
        self.out.truncate(start);
        self.out.extend_from_slice(&self.scratch);
        Some(())
    }

    fn array(&mut self, scope: Scope, depth: usize) -> Option<()> {
        self.open(b'[', depth)?;
        self.out.push(b'[');
        let first = self.out.len();
        if self.eat(b']') {
            self.out.push(b']');
            return Some(());
        }
        for index in 0_usize.. {
            self.blanks();
            let child = match scope {
                Scope::Included | Scope::Excluded => scope,
                Scope::Search(_) => self.child(scope, depth, &index.to_string()),
            };
            let from = self.out.len();
            if from > first {
                self.out.push(b',');
            }
            self.value(child, depth + 1)?;
            self.drop_excluded(child, from);
            self.blanks();
            if !self.eat(b',') {
                break;
            }
        }
        self.expect(b']')?;
        self.out.push(b']');
        Some(())
    }

    /// Enters a container, and stops at its first value or its end.
    fn open(&mut self, bracket: u8, depth: usize) -> Option<()> {
        if depth == MAX_JSON_DEPTH {
            return None;
        }
        self.expect(bracket)?;
        self.blanks();
        Some(())
    }

    fn child(&mut self, scope: Scope, depth: usize, token: &str) -> Scope {
        let child = self.members.child(scope, depth, token);
        self.matched |= child != scope && child == Scope::Included;
        child
    }

    /// Removes a value that is excluded. It was parsed and written like any other, so that its syntax is checked.
    fn drop_excluded(&mut self, child: Scope, from: usize) {
        match child {
            Scope::Excluded => self.out.truncate(from),
            Scope::Included | Scope::Search(_) => {}
        }
    }

    fn literal(&mut self, word: &str) -> Option<()> {
        self.text.get(self.at..)?.strip_prefix(word)?;
        self.at += word.len();
        self.out.extend_from_slice(word.as_bytes());
        Some(())
    }

    /// Reads a number (RFC 8259 section 6). The value of a number that is excluded is not checked.
    fn number(&mut self, scope: Scope) -> Option<()> {
        let start = self.at;
        self.eat(b'-');
        if !self.eat(b'0') {
            self.digits()?;
        }
        if self.eat(b'.') {
            self.digits()?;
        }
        if self.eat(b'e') || self.eat(b'E') {
            let _signed = self.eat(b'-') || self.eat(b'+');
            self.digits()?;
        }
        let text = self.text.get(start..self.at)?;
        match (scope, self.numbers) {
            (Scope::Excluded, _) => Some(()),
            (Scope::Included | Scope::Search(_), Numbers::Double) => write_number(&mut self.out, text),
            (Scope::Included | Scope::Search(_), Numbers::Exact) => write_exact(&mut self.out, text),
        }
    }

    fn digits(&mut self) -> Option<()> {
        let start = self.at;
        while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            self.at += 1;
        }
        (self.at > start).then_some(())
    }

    /// Reads and writes the name of a member, and returns it with its escapes decoded.
    fn name(&mut self) -> Option<Cow<'a, str>> {
        let mut decoded = String::new();
        let rest = self.string(|plain, escaped| {
            decoded.push_str(plain);
            decoded.push(escaped);
        })?;
        Some(if decoded.is_empty() { Cow::Borrowed(rest) } else { Cow::Owned(decoded + rest) })
    }

    /// Reads and writes a string (RFC 8259 section 7). Shows each escaped character to `on_escape`, with the text since
    /// the one before, and returns the text after the last one.
    fn string(&mut self, mut on_escape: impl FnMut(&str, char)) -> Option<&'a str> {
        self.expect(b'"')?;
        self.out.push(b'"');
        loop {
            let plain = self.plain()?;
            self.out.extend_from_slice(plain.as_bytes());
            if self.eat(b'"') {
                self.out.push(b'"');
                return Some(plain);
            }
            self.expect(b'\\')?;
            let escaped = self.escape()?;
            write_character(&mut self.out, escaped);
            on_escape(plain, escaped);
        }
    }

    /// Reads up to a quote, a backslash or a control character (which is not valid in a string). `None` at the end of
    /// the text.
    fn plain(&mut self) -> Option<&'a str> {
        let rest = self.text.get(self.at..)?;
        let length = rest.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20))?;
        self.at += length;
        rest.get(..length)
    }

    fn escape(&mut self) -> Option<char> {
        let escape = self.peek()?;
        self.at += 1;
        match escape {
            b'"' | b'\\' | b'/' => Some(char::from(escape)),
            b'b' => Some('\u{8}'),
            b'f' => Some('\u{c}'),
            b'n' => Some('\n'),
            b'r' => Some('\r'),
            b't' => Some('\t'),
            b'u' => {
                let unit = self.hex4()?;
                if !matches!(unit, 0xD800..=0xDBFF) {
                    return char::from_u32(u32::from(unit));
                }
                self.expect(b'\\')?;
                self.expect(b'u')?;
                char::decode_utf16([unit, self.hex4()?]).next()?.ok()
            }
            _ => None,
        }
    }

    fn hex4(&mut self) -> Option<u16> {
        let digits = self.text.get(self.at..self.at + 4)?;
        if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        self.at += 4;
        u16::from_str_radix(digits, 16).ok()
    }

    fn blanks(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn eat(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.at += usize::from(found);
        found
    }

    fn expect(&mut self, byte: u8) -> Option<()> {
        self.eat(byte).then_some(())
    }
}

/// Compares by UTF-16 code units (RFC 8785 section 3.2.3). Their order differs from that of UTF-8 only between characters
/// beyond U+FFFF and those from U+E000 on.
fn compare_names(a: &str, b: &str) -> Ordering {
    match a.bytes().zip(b.bytes()).find(|(a, b)| a != b) {
        None => a.len().cmp(&b.len()),
        Some((0xEE.., 0xEE..)) => a.encode_utf16().cmp(b.encode_utf16()),
        Some((a, b)) => a.cmp(&b),
    }
}

/// Writes a character of a string as RFC 8785 section 3.2.2.2 defines it: escaped only where JSON requires it, in the
/// short form if there is one.
fn write_character(out: &mut Vec<u8>, character: char) {
    match character {
        '"' => out.extend_from_slice(br#"\""#),
        '\\' => out.extend_from_slice(br"\\"),
        '\u{8}' => out.extend_from_slice(br"\b"),
        '\t' => out.extend_from_slice(br"\t"),
        '\n' => out.extend_from_slice(br"\n"),
        '\u{c}' => out.extend_from_slice(br"\f"),
        '\r' => out.extend_from_slice(br"\r"),
        ..' ' => out.extend_from_slice(format!("\\u{:04x}", u32::from(character)).as_bytes()),
        _ => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// Writes a number as ECMAScript does (RFC 8785 section 3.2.2.3). `None` if the result is not exactly the value of
/// `text`.
fn write_number(out: &mut Vec<u8>, text: &str) -> Option<()> {
    /// Every integer with up to this many digits is exactly a double, and is written unchanged.
    const EXACT_DIGITS: usize = 15;
    if text.len() <= EXACT_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit()) {
        out.extend_from_slice(text.as_bytes());
        return Some(());
    }
    let double: f64 = text.parse().ok()?;
    if !double.is_finite() {
        return None;
    }
    let mut buffer = ryu_js::Buffer::new();
    let canonical = buffer.format_finite(double);
    if canonical != text && Decimal::parse(canonical)? != Decimal::parse(text)? {
        return None;
    }
    out.extend_from_slice(canonical.as_bytes());
    Some(())
}

/// Writes a number as its digits without leading and trailing zeros, `e`, and the matching exponent of ten; zero as
/// `0`. `None` if the exponent is beyond [`MAX_EXPONENT`].
fn write_exact(out: &mut Vec<u8>, text: &str) -> Option<()> {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let start = out.len();
    // JSON has no leading zeros, except the one before a point.
    let digits = if whole == "0" { ["", fraction.trim_start_matches('0')] } else { [whole, fraction] };
    digits.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    let written = out.len();
    while out.len() > start && out.last() == Some(&b'0') {
        out.pop();
    }
    if out.len() == start {
        out.push(b'0');
        return Some(());
    }
    let cut = i64::try_from(written.checked_sub(out.len())?).ok()?;
    if unsigned.len() < text.len() {
        out.insert(start, b'-');
    }
    let exponent = exponent.parse::<i64>().ok()?.checked_add(cut)?.checked_sub(i64::try_from(fraction.len()).ok()?)?;
    if !(-MAX_EXPONENT..=MAX_EXPONENT).contains(&exponent) {
        return None;
    }
    out.push(b'e');
    out.extend_from_slice(exponent.format_into(&mut NumBuffer::new()).as_bytes());
    Some(())
}

/// The exact value of a JSON number: `0.digits × 10^exponent`, where the first and the last digit are not 0; zero has
/// no digits.
#[derive(PartialEq, Eq)]
struct Decimal {
    negative: bool,
    digits: Vec<u8>,
    exponent: i64,
}

impl Decimal {
    /// `None` if the exponent does not fit into an `i64`; no double has such an exponent.
    fn parse(text: &str) -> Option<Self> {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all: Vec<u8> = whole.bytes().chain(fraction.bytes()).collect();
        let Some(first) = all.iter().position(|digit| *digit != b'0') else {
            return Some(Self { negative: false, digits: Vec::new(), exponent: 0 });
        };
        let end = all.iter().rposition(|digit| *digit != b'0')? + 1;
        let point = i64::try_from(whole.len()).ok()?.checked_sub(i64::try_from(first).ok()?)?;
        Some(Self {
            negative: unsigned.len() < text.len(),
            digits: all.get(first..end)?.to_vec(),
            exponent: exponent.parse::<i64>().ok()?.checked_add(point)?,
        })
    }
}

#[cfg(test)]
mod tests;
