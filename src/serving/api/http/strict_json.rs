//! Parses values of requests exactly as their JSON Schema defines them. The code that serde derives accepts more in one
//! case, an array in place of an object, and less in another, a whole number that is written with a fraction of zero.
//!
//! A newer client may send members that this version does not know: [`CallSeed`] defines how they are treated.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, IntoDeserializer as _, MapAccess, Unexpected, Visitor,
};
use serde::{Deserialize, forward_to_deserialize_any};

use crate::base::{ids, limits};

/// The largest number up to which an `f64` represents every whole number exactly.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Parses the object of a call. Ignores members that this version does not know, and adds their names to `ignored`.
///
/// Refuses such a member as an unknown field if the client asked for that (`is_strict`), if its name looks like a
/// misspelt known one, or if there are more than [`limits::MAX_IGNORED_MEMBERS`].
pub(super) struct CallSeed<'a, T> {
    pub(super) is_strict: bool,
    pub(super) ignored: &'a mut Vec<String>,
    pub(super) marker: PhantomData<T>,
}

/// A value that has to be written as an object.
#[derive(Debug)]
pub(super) struct JsonObject<T>(pub(super) T);

/// A non-negative whole number, which may be written as `50.0`.
#[derive(Clone, Copy, Debug)]
pub(super) struct WholeNumber<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for JsonObject<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(JsonObjectVisitor(PhantomData))
    }
}

struct JsonObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for JsonObjectVisitor<T> {
    type Value = JsonObject<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<JsonObject<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(JsonObject)
    }
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for CallSeed<'_, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for CallSeed<'_, T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(CallMembers { map, known: &[], is_strict: self.is_strict, ignored: self.ignored })
    }
}

/// The members of a call's object. The type that is deserialized defines which of them are known.
struct CallMembers<'a, A> {
    map: A,
    known: &'static [&'static str],
    is_strict: bool,
    ignored: &'a mut Vec<String>,
}

impl<'de, A: MapAccess<'de>> Deserializer<'de> for CallMembers<'_, A> {
    type Error = A::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Self { known: fields, ..self })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, A::Error> {
        visitor.visit_map(self.map)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for CallMembers<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(name) = self.map.next_key::<String>()? {
            if self.known.contains(&name.as_str()) {
                return seed.deserialize(name.into_deserializer()).map(Some);
            }
            if self.is_strict || self.ignored.len() >= limits::MAX_IGNORED_MEMBERS || is_misspelt(&name, self.known) {
                return Err(A::Error::unknown_field(&name, self.known));
            }
            self.map.next_value::<IgnoredAny>()?;
            self.ignored.push(name);
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// Whether a name resembles a known one, or is a known one without its end, such as `lease` for `lease_ms`. Later
/// versions add no such members.
pub(super) fn is_misspelt(name: &str, known: &[&str]) -> bool {
    // A name that is much longer than every known one resembles none, and comparing it would take long.
    let longest = known.iter().map(|known| known.len()).max().unwrap_or_default();
    let is_short = name.len() <= longest.saturating_mul(2);
    let lacks_its_end = || name.len() > 2 && known.iter().any(|known| known.starts_with(name));
    is_short && (lacks_its_end() || ids::closest_name(name, known).is_some())
}

impl<'de, T: TryFrom<u64>> Deserialize<'de> for WholeNumber<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_u64(WholeNumberVisitor(PhantomData))
    }
}

struct WholeNumberVisitor<T>(PhantomData<T>);

impl<T: TryFrom<u64>> Visitor<'_> for WholeNumberVisitor<T> {
    type Value = WholeNumber<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a whole number of at most {} bits that is not negative", 8 * size_of::<T>())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<WholeNumber<T>, E> {
        T::try_from(number).map(WholeNumber).map_err(|_| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<WholeNumber<T>, E> {
        Err(E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<WholeNumber<T>, E> {
        if number.fract() == 0.0 && (0.0..=MAX_EXACT_INTEGER).contains(&number) {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the number is whole and within bounds"
            )]
            return self.visit_u64(number as u64);
        }
        Err(E::invalid_value(Unexpected::Float(number), &self))
    }
}
