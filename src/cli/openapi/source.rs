//! Reads a document in YAML, of which JSON is a part, together with the place of each value in the text.

use std::collections::HashMap;
use std::ops::Range;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Map, Number, Value};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, StructureStyle};

use crate::base::limits;

/// The key whose maps are merged into the one that has it.
pub(super) const MERGE_KEY: &str = "<<";

/// A text, its structure, and its value with all aliases expanded.
pub(super) struct Source<'a> {
    pub(super) text: &'a str,
    pub(super) root: Node,
    value: Value,
}

/// A value as it is written.
pub(super) struct Node {
    /// Its bytes, without blanks and comments after it. Empty for a null that is not written.
    pub(super) range: Range<usize>,
    /// The number of its anchor, or 0.
    pub(super) anchor: usize,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Scalar(Value),
    Alias(usize),
    Sequence { is_flow: bool, items: Vec<Node> },
    Mapping { is_flow: bool, entries: Vec<Entry> },
}

pub(super) struct Entry {
    pub(super) name: String,
    pub(super) key: Range<usize>,
    pub(super) value: Node,
}

struct Reader<'a> {
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Value>,
    /// Values so far. An alias counts as all of its own, since a few lines of them can stand for billions.
    values: usize,
}

impl<'a> Source<'a> {
    /// # Errors
    /// If the text is not one document, or is beyond a limit.
    pub(super) fn parse(text: &'a str) -> anyhow::Result<Self> {
        let mut reader = Reader { text, events: Parser::new_from_str(text), anchors: HashMap::new(), values: 0 };
        let first = reader.next()?.context("it is empty")?;
        let (root, value) = reader.node(first, 0)?;
        ensure!(reader.next()?.is_none(), "it has several YAML documents: keep one");
        Ok(Self { text, root, value })
    }

    pub(super) fn value(&self) -> &Value {
        &self.value
    }
}

impl Entry {
    pub(super) fn end(&self) -> usize {
        if self.value.range.is_empty() { self.key.end } else { self.value.range.end }
    }
}

/// The members that the value of [`MERGE_KEY`] brings. Of several maps, the first wins.
pub(super) fn merged(value: Value) -> Map<String, Value> {
    let maps = if let Value::Array(maps) = value { maps } else { vec![value] };
    maps.into_iter()
        .rev()
        .filter_map(|map| if let Value::Object(map) = map { Some(map) } else { None })
        .flatten()
        .collect()
}

impl<'a> Reader<'a> {
    /// Returns the next event that begins or ends a value.
    fn next(&mut self) -> anyhow::Result<Option<(Event<'a>, Range<usize>)>> {
        for event in self.events.by_ref() {
            let (event, span) = event.context("cannot read it as JSON or YAML")?;
            let begins = matches!(event, Event::MappingStart { .. } | Event::SequenceStart { .. });
            if begins || is_end(&event) || matches!(event, Event::Scalar { .. } | Event::Alias { .. }) {
                return Ok(Some((event, span.byte_range().context("the parser names no place in the text")?)));
            }
        }
        Ok(None)
    }

    fn node(&mut self, (event, mut range): (Event<'a>, Range<usize>), depth: usize) -> anyhow::Result<(Node, Value)> {
        self.count(&Value::Null, depth)?;
        let (kind, value, anchor) = if let Event::Scalar { value, style, anchor_id, tag, .. } = event {
            let is_plain = matches!(style, ScalarStyle::Plain { .. })
                && !tag.is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
            let written = self.text.get(range.clone()).unwrap_or_default().trim_end();
            let is_omitted = matches!(style, ScalarStyle::Plain { implicit: true, .. });
            range.end = range.start + if is_omitted { 0 } else { written.len() };
            let value = if is_plain { plain_value(&value) } else { value.into() };
            (Kind::Scalar(value.clone()), value, anchor_id)
        } else if let Event::Alias { anchor_id, .. } = event {
            let value = self.anchors.get(&anchor_id).context("an alias is within its own anchor")?.clone();
            self.count(&value, depth)?;
            (Kind::Alias(anchor_id), value, 0)
        } else if let Event::SequenceStart { style, anchor_id, .. } = event {
            let is_flow = style == StructureStyle::Flow;
            let (items, values) = self.children(&mut range, is_flow, depth)?.into_iter().unzip();
            (Kind::Sequence { is_flow, items }, Value::Array(values), anchor_id)
        } else if let Event::MappingStart { style, anchor_id, .. } = event {
            let is_flow = style == StructureStyle::Flow;
            let (entries, members) = pairs(self.children(&mut range, is_flow, depth)?);
            (Kind::Mapping { is_flow, entries }, Value::Object(members), anchor_id)
        } else {
            bail!("a value is missing at byte {}", range.start)
        };
        if anchor != 0 {
            self.count(&value, depth)?;
            self.anchors.insert(anchor, value.clone());
        }
        Ok((Node { range, anchor, kind }, value))
    }

    /// Reads up to the end of a collection, and extends `range` to it.
    fn children(
        &mut self,
        range: &mut Range<usize>,
        is_flow: bool,
        depth: usize,
    ) -> anyhow::Result<Vec<(Node, Value)>> {
        let mut children = Vec::new();
        loop {
            let (event, place) = self.next()?.context("it ends within a collection")?;
            if is_end(&event) {
                // A block ends where the next thing begins, after comments that belong to that.
                range.end = if is_flow { place.start + 1 } else { range.end };
                return Ok(children);
            }
            let (child, value) = self.node((event, place), depth + 1)?;
            range.end = if child.range.is_empty() { range.end } else { child.range.end };
            children.push((child, value));
        }
    }

    fn count(&mut self, value: &Value, depth: usize) -> anyhow::Result<()> {
        let (most, deepest) = (limits::MAX_REWRITTEN_OPENAPI_VALUES, limits::MAX_REWRITTEN_OPENAPI_DEPTH);
        // A long text takes the memory of many values.
        self.values += 1 + value.as_str().map_or(0, |text| text.len() / 64);
        ensure!(self.values <= most, "with its aliases expanded it has more than {most} values: split the document");
        ensure!(depth <= deepest, "it is nested more than {deepest} levels deep");
        let members = value.as_object().into_iter().flat_map(Map::values);
        value.as_array().into_iter().flatten().chain(members).try_for_each(|child| self.count(child, depth + 1))
    }
}

fn is_end(event: &Event<'_>) -> bool {
    matches!(event, Event::MappingEnd { .. } | Event::SequenceEnd { .. })
}

/// Pairs the keys and values of a map. Of a key that is written twice, the last value counts.
fn pairs(children: Vec<(Node, Value)>) -> (Vec<Entry>, Map<String, Value>) {
    let (mut entries, mut members, mut inherited) = (Vec::new(), Map::new(), Map::new());
    let mut children = children.into_iter();
    while let (Some((key, name)), Some((node, value))) = (children.next(), children.next()) {
        let name = name.as_str().map_or_else(|| name.to_string(), str::to_owned);
        if name == MERGE_KEY {
            inherited = merged(value);
        } else {
            members.insert(name.clone(), value);
        }
        entries.push(Entry { name, key: key.range, value: node });
    }
    inherited.append(&mut members);
    (entries, inherited)
}

fn plain_value(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => number(text).map_or_else(|| text.into(), Value::Number),
    }
}

/// A number in any spelling of YAML 1.2. A copy of it would otherwise be written as a text.
fn number(text: &str) -> Option<Number> {
    let in_base = |prefix, base| Some(u64::from_str_radix(text.strip_prefix(prefix)?, base).ok()?.into());
    let integer = || text.parse::<i64>().ok().map(Number::from);
    text.parse()
        .ok()
        .or_else(integer)
        .or_else(|| in_base("0x", 16))
        .or_else(|| in_base("0o", 8))
        .or_else(|| Number::from_f64(text.parse().ok()?))
}
