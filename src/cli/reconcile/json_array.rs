//! Splits a JSON array of any length into the texts of its objects. It leaves their syntax to the reader of each.

use crate::base::limits;

/// Takes the bytes of a file, one at a time.
#[derive(Debug, Default)]
pub(super) struct JsonArray {
    place: Place,
    /// The object or comment so far.
    text: Vec<u8>,
    /// Its open braces.
    depth: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Place {
    /// Before or after an array. Several may follow each other, as the pages of an export do.
    #[default]
    Outside,
    /// In a line that begins with `#` there, such as a declaration.
    Comment,
    /// Between the objects of an array.
    Between,
    Object,
    String,
    /// After a backslash in a string.
    Escape,
}

/// Whether a file with this beginning is such an array, and not CSV with a title in brackets.
pub(super) fn is_array(beginning: &[u8]) -> bool {
    let mut bytes = beginning.iter().filter(|byte| !byte.is_ascii_whitespace());
    matches!((bytes.next(), bytes.next()), (Some(b'['), Some(b'{' | b']')))
}

impl JsonArray {
    /// Returns the object or comment that ends with this byte.
    ///
    /// # Errors
    /// If the byte belongs to neither, or the object is too long.
    pub(super) fn push(&mut self, byte: u8) -> Result<Option<Vec<u8>>, String> {
        let before = self.place;
        self.place = match (before, byte) {
            (Place::Outside | Place::Between, _) if byte.is_ascii_whitespace() => before,
            (Place::Outside, b'[') | (Place::Between, b',') => Place::Between,
            (Place::Between, b']') | (Place::Comment, b'\n' | b'\r') => Place::Outside,
            (Place::Outside, b'#') | (Place::Comment, _) => Place::Comment,
            (Place::Between | Place::Object, b'{') => {
                self.depth += 1;
                Place::Object
            }
            (Place::Outside | Place::Between, _) => return Err("no JSON object: write an array of objects".to_owned()),
            (Place::Object, b'}') => {
                self.depth -= 1;
                if self.depth == 0 { Place::Between } else { Place::Object }
            }
            (Place::String, b'\\') => Place::Escape,
            (Place::Object, b'"') | (Place::Escape, _) => Place::String,
            (Place::String, b'"') | (Place::Object, _) => Place::Object,
            (Place::String, _) => Place::String,
        };
        let is_inside = |place| !matches!(place, Place::Outside | Place::Between);
        if is_inside(before) || is_inside(self.place) {
            self.text.push(byte);
        }
        if self.text.len() > limits::MAX_RECONCILED_ROW_BYTES {
            return Err(format!("an object has over {} bytes: omit other members", limits::MAX_RECONCILED_ROW_BYTES));
        }
        Ok((is_inside(before) && !is_inside(self.place)).then(|| std::mem::take(&mut self.text)))
    }

    /// Ends the file, and returns the comment in its last line.
    ///
    /// # Errors
    /// If an array is open.
    pub(super) fn finish(&mut self) -> Result<Option<Vec<u8>>, String> {
        match self.place {
            Place::Outside | Place::Comment => self.push(b'\n'),
            Place::Between | Place::Object | Place::String | Place::Escape => {
                Err("the array does not end: export the file again".to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn split(file: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let mut array = JsonArray::default();
        let mut texts = file.iter().filter_map(|byte| array.push(*byte).transpose()).collect::<Result<Vec<_>, _>>()?;
        texts.extend(array.finish()?);
        Ok(texts)
    }

    #[test]
    fn only_objects_and_comments_are_taken() {
        assert_eq!(split(b"[{}]\n[] [{}]\n# end"), Ok([&b"{}"[..], b"{}", b"# end\n"].map(Vec::from).into()));
        assert!(split(b"[{}, 7]").is_err() && split(b"[{}] total").is_err());
        assert!(is_array(b"\n[\n {") && !is_array(b"[Export],key"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(42), ..ProptestConfig::default() })]

        #[test]
        fn every_object_is_read_back_and_a_cut_array_is_refused(
            texts in prop::collection::vec(r#"[\]\[{}",#\\ä\n]{0,8}"#, 0..5),
            is_pretty: bool,
            cut: prop::sample::Index,
        ) {
            let objects: Vec<Value> = texts.iter().map(|text| json!({ text: [{ "a": text }] })).collect();
            let file = if is_pretty { serde_json::to_vec_pretty(&objects) } else { serde_json::to_vec(&objects) }.unwrap();
            let read: Vec<Value> = split(&file).unwrap().iter().map(|text| serde_json::from_slice(text).unwrap()).collect();
            prop_assert_eq!(read, objects);
            prop_assert!(split(&file[..=cut.index(file.len() - 1)]).is_err());
        }
    }
}
