//! Recognises and removes what an earlier run has added, by its mark or by its reference.

use serde_json::{Map, Value};

use super::components::{PREFIX, component_name};

/// The terms of an operation, or `false` from an author who wants it left alone.
pub(super) const TERMS: &str = "x-holdfast";
/// Marks an object that was added.
pub(super) const ADDED: &str = "x-holdfast-added";
/// Has the parameter or the reference of which an object is a changed copy.
pub(super) const REPLACES: &str = "x-holdfast-replaces";
const SECTIONS: [&str; 3] = ["headers", "responses", "schemas"];

pub(super) type Object = Map<String, Value>;

/// Returns the document as its author wrote it. `operations` are the pointers of those that change something.
pub(super) fn remove<'a>(document: &Value, operations: impl Iterator<Item = &'a String>) -> Value {
    let mut own = document.clone();
    restore_originals(&mut own);
    for pointer in operations {
        own.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().for_each(remove_from_operation);
    }
    if let Some(root) = own.as_object_mut() {
        edit(root, "components", |components| {
            for section in SECTIONS {
                edit(components, section, |named| named.retain(|_, component| !is_added(component)));
            }
        });
    }
    own
}

pub(super) fn is_added(value: &Value) -> bool {
    value.get(ADDED).is_some()
}

/// The service's own schema, if this is its union with that of a refusal.
pub(super) fn own_schema(schema: &Value) -> Option<&Value> {
    let [first, own] = schema.get("anyOf")?.as_array()?.as_slice() else { return None };
    is_added_reference(first).then_some(own)
}

/// Sets one member of a map.
pub(super) fn with(mut object: Value, name: &str, value: Value) -> Value {
    if let Some(members) = object.as_object_mut() {
        members.insert(name.to_owned(), value);
    }
    object
}

/// Puts back what copies have replaced. They can be anywhere, since any operation can refer into a protected one.
fn restore_originals(value: &mut Value) {
    if let Some(original) = value.get_mut(REPLACES) {
        *value = original.take();
    }
    if let Some(members) = value.as_object_mut() {
        members.values_mut().for_each(restore_originals);
    } else if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(restore_originals);
    }
}

fn remove_from_operation(operation: &mut Object) {
    let is_own = |value: &Value| !is_added(value) && !is_added_reference(value);
    operation.retain(|name, terms| name != TERMS || !terms.is_object());
    if let Some(parameters) =
        operation.get_mut("parameters").and_then(Value::as_array_mut).filter(|list| !list.is_empty())
    {
        parameters.retain(is_own);
        if parameters.is_empty() {
            operation.remove("parameters");
        }
    }
    edit(operation, "responses", |responses| {
        responses.retain(|_, response| is_own(response));
        for response in responses.values_mut().filter_map(Value::as_object_mut) {
            edit(response, "headers", |headers| headers.retain(|_, header| !is_added_reference(header)));
            edit(response, "content", |content| {
                content.retain(|_, media| !media.get("schema").is_some_and(is_added_reference));
                for schema in content.values_mut().filter_map(|media| media.get_mut("schema")) {
                    if let Some(own) = own_schema(schema).cloned() {
                        *schema = own;
                    }
                }
            });
        }
    });
}

fn is_added_reference(value: &Value) -> bool {
    let target = value.get("$ref").and_then(Value::as_str).and_then(|text| text.strip_prefix("#/components/"));
    match target.and_then(|target| target.split_once('/')) {
        Some(("schemas", name)) => name == component_name("Problem"),
        Some((_, name)) => name.starts_with(PREFIX),
        None => false,
    }
}

/// Changes a map within another, and removes it if that empties it.
fn edit(parent: &mut Object, name: &str, change: impl FnOnce(&mut Object)) {
    if let Some(map) = parent.get_mut(name).and_then(Value::as_object_mut).filter(|map| !map.is_empty()) {
        change(map);
        if map.is_empty() {
            parent.remove(name);
        }
    }
}
