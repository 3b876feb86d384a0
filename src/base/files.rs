//! Reads text files that people write (settings, routes, policies, plans), whichever editor saved them.
//!
//! A file is UTF-8, unless its byte-order mark says UTF-16. Other encodings are refused, not guessed: a misread name could
//! protect the wrong endpoint.

pub(crate) mod lenient_toml;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Why a text file was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TextError {
    /// The file cannot be read.
    #[error("cannot read {}: {why}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        why: io::Error,
    },
    /// The file is larger than the limit.
    #[error("{} is larger than {most} bytes, the maximum for such files: is it the right one?", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The limit in bytes.
        most: u64,
    },
    /// The encoding cannot be determined.
    #[error("{}:{line}: {why}", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
        /// The first line that cannot be decoded, from 1.
        line: usize,
        /// What is wrong, and how to fix it.
        why: String,
    },
}

/// Reads a text file of at most `most` bytes.
///
/// # Errors
/// When the file cannot be read, is larger than `most`, or is in another encoding.
pub(crate) fn read_text(path: &Path, most: u64) -> Result<String, TextError> {
    let file = File::open(path).map_err(|why| TextError::Read { path: path.to_owned(), why })?;
    read_text_from(file, path, most)
}

/// Reads the signing secrets of a webhook, one on each line.
pub(crate) fn read_secrets(path: &Path) -> Result<Vec<String>, String> {
    // Maximum size of a file with secrets, in bytes. Each secret costs one MAC of every delivery.
    const MAX_SECRETS_BYTES: u64 = 4_096;
    let text = read_text(path, MAX_SECRETS_BYTES).map_err(|error| error.to_string())?;
    let secrets = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    // Anybody can guess a comment, so it must not count as a secret.
    if secrets.clone().any(|line| line.starts_with('#')) {
        return Err(format!("{}: a line begins with #: write only secrets", path.display()));
    }
    Ok(secrets.map(str::to_owned).collect())
}

/// Like [`read_text`], from a source that errors name as `path`.
///
/// # Errors
/// If it cannot be read or decoded, or has more than `most` bytes.
pub(crate) fn read_text_from(source: impl Read, path: &Path, most: u64) -> Result<String, TextError> {
    let unreadable = |why| TextError::Read { path: path.to_owned(), why };
    let mut bytes = Vec::new();
    let read = source.take(most.saturating_add(1)).read_to_end(&mut bytes).map_err(unreadable)?;
    if u64::try_from(read).unwrap_or(u64::MAX) > most {
        return Err(TextError::TooLarge { path: path.to_owned(), most });
    }
    decode(&bytes).map_err(|(line, why)| TextError::Encoding { path: path.to_owned(), line, why })
}

/// Decodes the bytes of a file and removes the byte-order mark. An error has the first line that cannot be decoded,
/// from 1, and the reason.
fn decode(bytes: &[u8]) -> Result<String, (usize, String)> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte-order mark is valid UTF-8, with a zero after each letter.
    let is_wrong = |character| character == '\0' || (has_errors && character == char::REPLACEMENT_CHARACTER);
    if let Some((before, _)) = text.split_once(is_wrong) {
        let why = "is not UTF-8: it is damaged, or has another encoding such as Windows-1252: save it as UTF-8";
        return Err((before.matches('\n').count() + 1, why.to_owned()));
    }
    // Classic Mac OS line ends, which some spreadsheet programs still write.
    Ok(if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The text in the encodings that Windows programs and others save.
    fn encodings_of(text: &str) -> [Vec<u8>; 4] {
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            mark.into_iter().chain(text.encode_utf16().flat_map(bytes)).collect::<Vec<u8>>()
        };
        [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16([0xff, 0xfe], u16::to_le_bytes),
            utf16([0xfe, 0xff], u16::to_be_bytes),
        ]
    }

    #[test]
    fn an_error_has_the_line_and_the_encoding() {
        let cases: [(&[u8], usize); 6] = [
            (b"a = 1\r\nowner = \"B\xfcro\"\r\n", 2),
            (b"\xe4", 1),
            (b"a\0 \0=\0\n\0", 1),
            (b"\xff\xfea\0\n\0b", 2),
            (b"\xff\xfe\0\xd8a\0", 1),
            (b"\xfe\xff\0\n\xdc\0", 2),
        ];
        for (bytes, line) in cases {
            let (found, why) = decode(bytes).expect_err("an undecodable file");
            assert!(found == line && why.contains("save it as UTF-8"), "{bytes:?}: {found}: {why}");
        }
    }

    #[test]
    fn line_ends_of_any_system_are_accepted() {
        for (saved, expected) in [("a\r\nb\r\n", "a\r\nb\r\n"), ("a\rb\r", "a\nb\n"), ("a\n", "a\n")] {
            assert_eq!(decode(saved.as_bytes()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_file_is_refused_with_its_name() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("a.toml");
        std::fs::write(&path, b"1234\n\xe4")?;
        let refused = |most| read_text(&path, most).unwrap_or_else(|error| error.to_string());
        assert!(refused(6).contains("a.toml:2: is not UTF-8"), "{}", refused(6));
        assert!(refused(5).contains("a.toml is larger than 5 bytes"), "{}", refused(5));
        std::fs::remove_file(&path)?;
        assert!(refused(5).contains("cannot read"), "{}", refused(5));
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_text_is_the_same_in_every_encoding(text in "[^\\x00\\r\\u{feff}]{0,40}") {
            for bytes in encodings_of(&text) {
                prop_assert_eq!(decode(&bytes), Ok(text.clone()));
            }
        }
    }
}
