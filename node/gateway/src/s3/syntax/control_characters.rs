//! Carries the characters that XML 1.0 forbids through the XML parser.
//!
//! Keys may contain them, and clients write them into batch deletions, either literally or as references.
//! Each is replaced by [`MARK`] and a letter before the document is parsed.
//!
//! Invariant: [`revealed`] reverses [`hidden`] for every text, including one that contains the mark, so no
//! key becomes another.

use std::borrow::Cow;

use xmlparser::{Token, Tokenizer};

/// A noncharacter that XML permits in text, but not in names.
const MARK: char = '\u{fdd0}';
/// The letter for U+0000. The letters for all control characters then have no meaning in XML.
const FIRST_LETTER: u8 = b'_';
const OTHERS: [(char, char); 3] = [('\u{fffe}', '0'), ('\u{ffff}', '1'), (MARK, '2')];

fn letter_of(character: char) -> Option<char> {
    match character {
        '\t' | '\n' | '\r' => None,
        '\0'..' ' => Some((FIRST_LETTER + character as u8).into()),
        _ => Some(OTHERS.iter().find(|other| other.0 == character)?.1),
    }
}

/// Returns a document without forbidden characters.
pub(super) fn hidden(document: &str) -> Cow<'_, str> {
    if !document.contains("&#") && !document.contains(|character| letter_of(character).is_some()) {
        return document.into();
    }
    let mut literal = String::with_capacity(document.len());
    for character in document.chars() {
        match letter_of(character) {
            Some(letter) => literal.extend([MARK, letter]),
            None => literal.push(character),
        }
    }
    // Only in text is `&#1;` a reference. The parser reports syntax errors later.
    let mut out = String::new();
    let mut copied = 0;
    for token in Tokenizer::from(literal.as_str()).map_while(Result::ok) {
        let Token::Text { text } = token else { continue };
        for (at, _) in text.match_indices("&#") {
            if let Some((letter, length)) = forbidden_reference(&text[at..]) {
                out.push_str(&literal[copied..text.start() + at]);
                out.extend([MARK, letter]);
                copied = text.start() + at + length;
            }
        }
    }
    (out + &literal[copied..]).into()
}

/// If `text` begins with a reference to a character that must be hidden, returns its letter and the length of
/// the reference.
fn forbidden_reference(text: &str) -> Option<(char, usize)> {
    let rest = text.strip_prefix("&#")?;
    let (digits, radix) = rest.strip_prefix('x').map_or((rest, 10), |digits| (digits, 16));
    let (number, rest) = digits.split_at(digits.find(|digit: char| !digit.is_digit(radix))?);
    let character = char::from_u32(u32::from_str_radix(number, radix).ok()?)?;
    Some((letter_of(character)?, text.len() - rest.strip_prefix(';')?.len()))
}

/// Restores the characters in the text of an element.
pub(super) fn revealed(text: String) -> String {
    if !text.contains(MARK) {
        return text;
    }
    let mut out = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        out.push(match (character == MARK).then(|| characters.next()).flatten() {
            None => character,
            Some(letter) => match OTHERS.iter().find(|other| other.1 == letter) {
                Some(other) => other.0,
                None => (letter as u8).wrapping_sub(FIRST_LETTER).into(),
            },
        });
    }
    out
}
