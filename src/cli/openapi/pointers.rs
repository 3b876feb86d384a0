//! Keeps the references within a document pointing at what they meant.
//!
//! Bundlers write a shared schema once, in the first operation that has it, and refer to that place from all others. Two
//! additions move such a target: a union moves a schema to `anyOf/1`, and the key's header moves the parameters after it.

use anyhow::{bail, ensure};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::additions::{REPLACES, is_added, own_schema};
use super::resolver::reference_of;

/// The steps from a union to the service's own schema.
const INTO_UNION: [&str; 2] = ["anyOf", "1"];

/// The JSON Pointer (RFC 6901) in a reference within the document.
pub(super) fn local_pointer(reference: &str) -> Option<String> {
    Some(percent_decode_str(reference.strip_prefix('#')?).decode_utf8_lossy().into_owned())
}

/// Returns each `$ref` after the pointer of the map that has it, except for those that a copy has replaced.
pub(super) fn references(value: &Value) -> Vec<(String, &str)> {
    let mut found = Vec::new();
    add_references(value, &mut String::new(), &mut found);
    found
}

/// Changes the references of `own`, which were written for `described`, to the places without the additions.
///
/// # Errors
/// If one refers to a parameter that was added: it would refer to the next one.
pub(super) fn remove_moves(own: &mut Value, described: &Value) -> anyhow::Result<()> {
    change_references(own, &|reference| without_moves(reference, described))
}

/// Changes the references of a document, which were written without its additions, to the places with them.
pub(super) fn add_moves(described: &Value) -> anyhow::Result<Value> {
    let mut moved = described.clone();
    change_references(&mut moved, &|reference| Ok(with_moves(reference, described)))?;
    Ok(moved)
}

/// Returns the reference that leads to the same value after the additions of `described`.
pub(super) fn with_moves(reference: &str, described: &Value) -> String {
    let (mut steps, mut node) = (vec!["#".to_owned()], Some(described));
    for step in reference.split('/').skip(1) {
        let own_places = node.and_then(Value::as_array).into_iter().flatten().enumerate();
        let mut own_places = own_places.filter(|(_, item)| !is_added(item)).map(|(place, _)| place.to_string());
        let step = step.parse().ok().and_then(|index| own_places.nth(index)).unwrap_or_else(|| step.to_owned());
        node = node.and_then(|node| child(node, &step));
        steps.push(step);
        if let Some(own) = node.and_then(own_schema) {
            steps.extend(INTO_UNION.map(str::to_owned));
            node = Some(own);
        }
    }
    steps.join("/")
}

/// Checks that each reference of `after` has a target, unless it had none in `before` either.
pub(super) fn check_targets(before: &Value, after: &Value) -> anyhow::Result<()> {
    for (place, reference) in references(after) {
        let Some(pointer) = local_pointer(reference) else { continue };
        ensure!(
            after.pointer(&pointer).is_some() || before.pointer(&pointer).is_none(),
            "{place} refers to {reference:?}, which an earlier run has added and this one removes: write its target in \
             its place"
        );
    }
    Ok(())
}

fn without_moves(reference: &str, described: &Value) -> anyhow::Result<String> {
    let written: Vec<&str> = reference.split('/').skip(1).collect();
    let (mut steps, mut node, mut rest) = (vec!["#".to_owned()], Some(described), written.as_slice());
    while let Some((step, after)) = rest.split_first() {
        let items = node.and_then(Value::as_array).zip(step.parse::<usize>().ok());
        node = node.and_then(|node| child(node, step));
        steps.push(match items {
            Some(_) if node.is_some_and(is_added) => {
                bail!("{reference:?} refers to a parameter that an earlier run has added: write that in its place")
            }
            Some((items, index)) => {
                (index - items.iter().take(index).filter(|item| is_added(item)).count()).to_string()
            }
            None => (*step).to_owned(),
        });
        rest = after;
        if let (Some(own), Some(within)) = (node.and_then(own_schema), rest.strip_prefix(&INTO_UNION)) {
            (node, rest) = (Some(own), within);
        }
    }
    Ok(steps.join("/"))
}

fn child<'v>(node: &'v Value, step: &str) -> Option<&'v Value> {
    node.pointer(&local_pointer(&format!("#/{step}"))?)
}

/// Changes each text that points into a path item. Not all are in a `$ref`: a discriminator's `mapping` has them too.
fn change_references(value: &mut Value, change: &dyn Fn(&str) -> anyhow::Result<String>) -> anyhow::Result<()> {
    match value {
        Value::String(text) if text.starts_with("#/paths/") || text.starts_with("#/components/pathItems/") => {
            *text = change(text)?;
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| change_references(item, change))?,
        Value::Object(members) => members.values_mut().try_for_each(|member| change_references(member, change))?,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
    Ok(())
}

fn add_references<'v>(value: &'v Value, place: &mut String, found: &mut Vec<(String, &'v str)>) {
    found.extend(reference_of(value).map(|reference| (place.clone(), reference)));
    let members = value.as_object().into_iter().flatten().filter(|(name, _)| *name != REPLACES);
    let members = members.map(|(name, member)| (name.replace('~', "~0").replace('/', "~1"), member));
    let items = value.as_array().into_iter().flatten().enumerate().map(|(index, item)| (index.to_string(), item));
    let length = place.len();
    for (step, inner) in members.chain(items) {
        place.extend(["/", step.as_str()]);
        add_references(inner, place, found);
        place.truncate(length);
    }
}
