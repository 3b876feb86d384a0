//! Changes the text of a document so that it has a new value. Whatever keeps its value keeps its bytes: order, comments,
//! quotes, anchors and the spelling of numbers. Parsing and printing it all would lose those.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use anyhow::ensure;
use serde::Serialize as _;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value, json};

use super::source::{Entry, Kind, MERGE_KEY, Node, Source, merged};

const UNION: &str = "anyOf";

/// How the members of a collection are written.
#[derive(Clone, Copy)]
enum Layout<'a> {
    /// YAML's blocks, in this column.
    Block(usize),
    /// JSON, each member on a line with this indentation.
    Lines(&'a str),
    /// JSON on one line.
    Inline,
}

struct Splicer<'a> {
    text: &'a str,
    /// One level of indentation in JSON.
    level: &'a str,
    /// The replacements, in the order of the text.
    edits: Vec<(Range<usize>, String)>,
    /// The new values of the anchors that stay.
    anchors: BTreeMap<usize, &'a Value>,
}

/// Returns the text with this value.
///
/// # Errors
/// If the result would have another value. It is read again to check that.
pub(super) fn rewrite(source: &Source<'_>, value: &Value) -> anyhow::Result<String> {
    let level = source.text.lines().map(indentation).find(|blanks| !blanks.is_empty()).unwrap_or("  ");
    let mut splicer = Splicer { text: source.text, level, edits: Vec::new(), anchors: BTreeMap::new() };
    splicer.update(&source.root, value);
    let (mut text, mut copied) = (String::with_capacity(source.text.len()), 0);
    for (range, new) in &splicer.edits {
        text.extend([splicer.slice(copied..range.start), new]);
        copied = range.end;
    }
    text.push_str(splicer.slice(copied..source.text.len()));
    ensure!(
        Source::parse(&text).is_ok_and(|written| written.value() == value),
        "it has a form of YAML that cannot be changed in place: convert it to JSON"
    );
    Ok(text)
}

impl<'a> Splicer<'a> {
    /// Edits a node so that it has this value. Returns false, without an edit, if it has to be replaced whole.
    fn update(&mut self, node: &Node, new: &'a Value) -> bool {
        let is_updated = match (&node.kind, new) {
            (Kind::Scalar(old), _) => old == new,
            (Kind::Alias(anchor), _) => self.anchors.get(anchor) == Some(&new),
            (Kind::Sequence { is_flow, items }, Value::Array(new)) => self.update_items(node, *is_flow, items, new),
            (Kind::Mapping { is_flow, entries }, _) if self.move_text(node, *is_flow, entries, new).is_some() => true,
            (Kind::Mapping { is_flow, entries }, Value::Object(new)) => {
                self.update_entries(node, *is_flow, entries, new)
            }
            (Kind::Sequence { .. } | Kind::Mapping { .. }, _) => false,
        };
        if is_updated && node.anchor != 0 {
            self.anchors.insert(node.anchor, new);
        }
        is_updated
    }

    /// Moves the text of a schema into the last place of a union, or out of it. To write it anew would lose its comments.
    fn move_text(&mut self, node: &Node, is_flow: bool, entries: &[Entry], new: &'a Value) -> Option<()> {
        const PLACE: &str = "the moved text";
        let layout = match self.layout(node, is_flow, entries.first()?.key.start) {
            Layout::Lines(blanks) => Layout::Lines(blanks.strip_suffix(self.level)?),
            layout @ (Layout::Block(_) | Layout::Inline) => layout,
        };
        let deeper = match layout {
            Layout::Block(_) => "\n    ".to_owned(),
            Layout::Lines(_) => format!("\n{0}{0}", self.level),
            Layout::Inline => "\n".to_owned(),
        };
        let union = new
            .get(UNION)
            .and_then(Value::as_array)
            .filter(|_| new.as_object().is_some_and(|members| members.len() == 1));
        let text = if let Some([first, own]) = union.map(Vec::as_slice)
            && self.is_unchanged(node, own)
        {
            let around = self.render(&json!({ UNION: [first, PLACE] }), layout);
            around.replace(&self.render(&PLACE.into(), layout), &self.slice(node.range.clone()).replace('\n', &deeper))
        } else if let [Entry { name, value: Node { kind: Kind::Sequence { items, .. }, .. }, .. }] = entries
            && let [_, own] = items.as_slice()
            && name == UNION
            && self.is_unchanged(own, new)
        {
            self.slice(own.range.clone()).replace(&deeper, "\n")
        } else {
            return None;
        };
        self.edits.push((node.range.clone(), text));
        Some(())
    }

    /// Whether a node has this value. If it has, its anchors stay.
    fn is_unchanged(&mut self, node: &Node, value: &'a Value) -> bool {
        let (edits, anchors) = (self.edits.len(), self.anchors.len());
        let is_unchanged = self.update(node, value) && self.edits.len() == edits;
        if !is_unchanged {
            self.edits.truncate(edits);
            // Anchors are numbered in the order of the text.
            while self.anchors.len() > anchors && self.anchors.pop_last().is_some() {}
        }
        is_unchanged
    }

    fn update_items(&mut self, node: &Node, is_flow: bool, items: &[Node], new: &'a [Value]) -> bool {
        let (Some(first), Some(last), Some((last_kept, _))) =
            (items.first(), items.last(), items.iter().zip(new).next_back())
        else {
            return items.is_empty() && new.is_empty();
        };
        let dash = || self.slice(0..first.range.start).rfind('-').unwrap_or_default();
        let layout = self.layout(node, is_flow, if is_flow { first.range.start } else { dash() });
        for (item, new) in items.iter().zip(new) {
            if !self.update(item, new) {
                let place = if is_flow { layout } else { Layout::Block(self.column(item.range.start)) };
                self.edits.push((item.range.clone(), self.render(new, place)));
            }
        }
        let added =
            new.iter().skip(items.len()).map(|item| self.separator(layout) + &self.render_item(item, layout)).collect();
        self.replace_tail(last_kept.range.end..last.range.end, added, layout);
        true
    }

    fn update_entries(&mut self, node: &Node, is_flow: bool, entries: &[Entry], new: &'a Map<String, Value>) -> bool {
        let merge = entries.iter().rfind(|entry| entry.name == MERGE_KEY);
        let inherited = merge.and_then(|entry| self.inherited(&entry.value));
        let inherited = inherited.filter(|inherited| inherited.keys().all(|name| new.contains_key(name)));
        let is_kept =
            |entry: &Entry| if entry.name == MERGE_KEY { inherited.is_some() } else { new.contains_key(&entry.name) };
        let (Some(first), Some(first_kept)) = (entries.first(), entries.iter().find(|entry| is_kept(entry))) else {
            return entries.is_empty() && new.is_empty();
        };
        let layout = self.layout(node, is_flow, first.key.start);
        if first.key != first_kept.key {
            self.edits.push((first.key.start..first_kept.key.start, String::new()));
        }
        let written: HashMap<&str, usize> =
            entries.iter().map(|entry| (entry.name.as_str(), entry.key.start)).collect();
        let mut end = 0;
        for entry in entries.iter().skip_while(|entry| !is_kept(entry)) {
            let is_last_of_its_name = written.get(entry.name.as_str()) == Some(&entry.key.start);
            if !is_kept(entry) {
                self.replace_tail(end..entry.end(), String::new(), layout);
            } else if let Some(value) = new.get(&entry.name).filter(|_| is_last_of_its_name)
                && !self.update(&entry.value, value)
            {
                let end = if entry.value.range.is_empty() { self.after_colon(entry.key.end) } else { entry.end() };
                self.edits.push((entry.key.end..end, self.render_after_key(value, layout)));
            }
            end = entry.end();
        }
        let is_inherited =
            |name: &String, value| inherited.as_ref().is_some_and(|members| members.get(name) == Some(value));
        let added =
            new.iter().filter(|(name, value)| !written.contains_key(name.as_str()) && !is_inherited(name, *value));
        let added =
            added.map(|(name, value)| self.separator(layout) + &self.render_entry(name, value, layout)).collect();
        self.replace_tail(end..end, added, layout);
        true
    }

    /// The members that a merge key brings after the edits; `None` if it has anything but aliases of anchors that stay.
    fn inherited(&self, node: &Node) -> Option<Map<String, Value>> {
        let aliases = if let Kind::Sequence { items, .. } = &node.kind { items } else { std::slice::from_ref(node) };
        let value = |alias: &Node| {
            if let Kind::Alias(anchor) = alias.kind {
                self.anchors.get(&anchor).map(|&value| value.clone())
            } else {
                None
            }
        };
        Some(merged(aliases.iter().map(value).collect::<Option<_>>()?))
    }

    /// Replaces what is between the ends of two members. In a block, each keeps the comment on its line.
    fn replace_tail(&mut self, range: Range<usize>, new: String, layout: Layout<'_>) {
        if range.is_empty() && new.is_empty() {
            return;
        }
        let end = |at: usize| match layout {
            Layout::Block(_) => at + self.slice(at..self.text.len()).split('\n').next().map_or(0, str::len),
            Layout::Lines(_) | Layout::Inline => at,
        };
        self.edits.push((end(range.start)..end(range.end), new));
    }

    fn layout(&self, node: &Node, is_flow: bool, first: usize) -> Layout<'a> {
        if !is_flow {
            return Layout::Block(self.column(first));
        }
        self.slice(node.range.start..first)
            .rsplit_once('\n')
            .map_or(Layout::Inline, |(_, line)| Layout::Lines(indentation(line)))
    }

    fn separator(&self, layout: Layout<'_>) -> String {
        match layout {
            Layout::Block(column) => format!("\n{:column$}", ""),
            Layout::Lines(blanks) => format!(",\n{blanks}"),
            Layout::Inline => ",".to_owned(),
        }
    }

    /// Writes a value. Its first line has no indentation.
    fn render(&self, value: &Value, layout: Layout<'_>) -> String {
        let members: Vec<String> = match (layout, value) {
            (Layout::Lines(blanks), _) => {
                let mut serializer =
                    Serializer::with_formatter(Vec::new(), PrettyFormatter::with_indent(self.level.as_bytes()));
                value.serialize(&mut serializer).expect("a value can be written to memory");
                return String::from_utf8_lossy(&serializer.into_inner()).replace('\n', &format!("\n{blanks}"));
            }
            (Layout::Block(_), Value::String(text)) => return yaml_text(text),
            (Layout::Block(_), Value::Array(items)) => {
                items.iter().map(|item| self.render_item(item, layout)).collect()
            }
            (Layout::Block(_), Value::Object(members)) => {
                members.iter().map(|(name, value)| self.render_entry(name, value, layout)).collect()
            }
            (Layout::Block(_) | Layout::Inline, _) => Vec::new(),
        };
        if members.is_empty() { value.to_string() } else { members.join(&self.separator(layout)) }
    }

    fn render_item(&self, item: &Value, layout: Layout<'_>) -> String {
        match layout {
            Layout::Block(column) => format!("- {}", self.render(item, Layout::Block(column + 2))),
            Layout::Lines(_) | Layout::Inline => self.render(item, layout),
        }
    }

    fn render_entry(&self, name: &str, value: &Value, layout: Layout<'_>) -> String {
        self.render(&name.into(), layout) + &self.render_after_key(value, layout)
    }

    fn render_after_key(&self, value: &Value, layout: Layout<'_>) -> String {
        let has_members = value.as_array().is_some_and(|items| !items.is_empty())
            || value.as_object().is_some_and(|members| !members.is_empty());
        match layout {
            Layout::Block(column) if has_members => {
                let inner = Layout::Block(column + 2);
                format!(":{}{}", self.separator(inner), self.render(value, inner))
            }
            Layout::Block(_) | Layout::Lines(_) | Layout::Inline => format!(": {}", self.render(value, layout)),
        }
    }

    fn column(&self, at: usize) -> usize {
        self.slice(0..at).rsplit('\n').next().map_or(0, |line| line.chars().count())
    }

    fn after_colon(&self, key_end: usize) -> usize {
        self.slice(key_end..self.text.len()).find(':').map_or(key_end, |colon| key_end + colon + 1)
    }

    fn slice(&self, range: Range<usize>) -> &'a str {
        self.text.get(range).unwrap_or_default()
    }
}

fn indentation(line: &str) -> &str {
    line.strip_suffix(line.trim_start_matches([' ', '\t'])).unwrap_or_default()
}

/// Quotes a text unless every version of YAML reads it as that text.
fn yaml_text(text: &str) -> String {
    const OTHER_TYPES: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '$')
        && !text.ends_with(' ')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || " $+,-./_".contains(letter))
        && !OTHER_TYPES.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { Value::from(text).to_string() }
}
