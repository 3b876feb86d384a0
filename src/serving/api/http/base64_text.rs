//! Bodies and checkpoints as they are written in JSON: base64 of the standard alphabet, with padding.

use std::fmt;
use std::sync::LazyLock;

use base64::engine::general_purpose::PAD;
use base64::{DecodeError, Engine as _};
use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, Error, Visitor};
use serde::ser::{self, Serialize, Serializer};
use serde_json::value::RawValue;

cfg_select! {
    any(target_arch = "x86_64", target_arch = "aarch64") => {
        static ENGINE: LazyLock<base64::engine::Simd> = LazyLock::new(|| base64::engine::Simd::standard(PAD));
    }
    _ => {
        static ENGINE: LazyLock<base64::engine::Scalar> =
            LazyLock::new(|| base64::engine::Scalar::new(&base64::alphabet::STANDARD, PAD));
    }
}

/// A text of a request, decoded without a copy of it. The error is kept, since each field has its own error code.
#[derive(Debug)]
pub(super) struct Decoded(pub(super) Result<Bytes, DecodeError>);

/// Bytes of a response.
#[derive(Debug)]
pub(super) struct Encoded(pub(super) Bytes);

impl Serialize for Encoded {
    /// Base64 needs no escapes. serde_json looks for them byte by byte in a string, but checks a raw value much faster.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = String::with_capacity(self.0.len().div_ceil(3) * 4 + 2);
        json.push('"');
        ENGINE.encode_string(&self.0, &mut json);
        json.push('"');
        serde_json::from_str::<&RawValue>(&json).map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl Default for Decoded {
    fn default() -> Self {
        Self(Ok(Bytes::new()))
    }
}

impl<'de> Deserialize<'de> for Decoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(DecodedVisitor)
    }
}

struct DecodedVisitor;

impl Visitor<'_> for DecodedVisitor {
    type Value = Decoded;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Decoded, E> {
        Ok(Decoded(ENGINE.decode(text).map(Bytes::from)))
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Long texts take another way through the engine than short ones.
        #[test]
        fn texts_of_any_length_are_read_as_by_the_plain_engine(
            bytes in prop::collection::vec(any::<u8>(), 0..400),
            damage: Option<(prop::sample::Index, char)>,
        ) {
            let written = serde_json::to_string(&Encoded(bytes.clone().into())).unwrap();
            let mut text: String = serde_json::from_str(&written).unwrap();
            prop_assert_eq!(&text, &STANDARD.encode(&bytes));
            if let Some((place, character)) = damage.filter(|_| !text.is_empty()) {
                let at = place.index(text.len());
                text.replace_range(at..=at, &character.to_string());
            }
            // Some encoders escape the slash.
            let json = serde_json::to_string(&text).unwrap().replace('/', r"\/");
            let Decoded(decoded) = serde_json::from_str(&json).unwrap();
            prop_assert_eq!(decoded.ok(), STANDARD.decode(&text).ok().map(Bytes::from));
        }
    }
}
