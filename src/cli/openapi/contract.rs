//! Adds the contract of keys to the value of an OpenAPI document.
//!
//! Everything that is added can be recognised, by a mark or by its reference. Each run first removes it, so the result
//! depends only on the service's own description and on the policies.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use holdfast_client::http::Rules;
use serde_json::{Map, Value, json};

use super::components::{self, PREFIX, PROBLEM_TYPE, component_name, reference};
use super::operations::local_pointer;
use crate::base::limits;

/// The terms of an operation, or `false` from an author who wants it left alone.
const TERMS: &str = "x-holdfast";
/// Marks an object that was added.
const ADDED: &str = "x-holdfast-added";
/// Has the parameter or the reference of which an object is a changed copy.
const REPLACES: &str = "x-holdfast-replaces";
const SECTIONS: [&str; 3] = ["headers", "responses", "schemas"];

type Object = Map<String, Value>;

/// What a policy promises the callers of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) is_key_required: bool,
    pub(super) retention_ms: u64,
}

struct Writer<'a> {
    /// The document without earlier additions.
    own: &'a Value,
    rules: &'a Rules,
    refusals: BTreeMap<String, Value>,
    /// The statuses whose shared response is referred to.
    used: BTreeSet<String>,
}

/// Whether the author has excluded this operation.
pub(super) fn is_exempt(operation: &Value) -> bool {
    operation.get(TERMS) == Some(&Value::Bool(false))
}

/// Returns the document with the contract. `operations` has the name and the terms of each operation, by its pointer.
///
/// # Errors
/// If a protected operation is malformed, or refers to another file for something that has to change.
pub(super) fn state(
    document: &Value,
    operations: &BTreeMap<String, (String, Option<Terms>)>,
    rules: &Rules,
) -> anyhow::Result<Value> {
    let mut own = document.clone();
    for pointer in operations.keys() {
        own.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().for_each(remove_from_operation);
    }
    let mut stated = own.clone();
    let mut writer = Writer { own: &own, rules, refusals: components::refusals(rules), used: BTreeSet::new() };
    for (pointer, (name, terms)) in operations {
        let Some(terms) = terms else { continue };
        let operation = stated.pointer_mut(pointer).and_then(Value::as_object_mut);
        let operation = operation.with_context(|| format!("{name}: write the method in lower case"))?;
        let before = document.pointer(&format!("{pointer}/parameters"));
        writer.add_to_operation(operation, pointer, *terms, before).with_context(|| name.clone())?;
    }
    let root = stated.as_object_mut().context("it is no map")?;
    edit(root, "components", |components| {
        for section in SECTIONS {
            edit(components, section, |named| named.retain(|_, component| component.get(ADDED).is_none()));
        }
    });
    if operations.values().any(|(_, terms)| terms.is_some()) {
        writer.add_components(map_at(root, "components")?)?;
    }
    Ok(stated)
}

impl Writer<'_> {
    fn add_to_operation(
        &mut self,
        operation: &mut Object,
        pointer: &str,
        terms: Terms,
        parameters_before: Option<&Value>,
    ) -> anyhow::Result<()> {
        let seconds = terms.retention_ms / 1_000;
        operation
            .insert(TERMS.to_owned(), json!({ "keyRequired": terms.is_key_required, "retentionSeconds": seconds }));
        let item = pointer.rsplit_once('/').map_or("", |(item, _)| item);
        let inherited = self.own.pointer(&format!("{item}/parameters")).and_then(Value::as_array);
        let mut parameters = match operation.remove("parameters") {
            Some(Value::Array(parameters)) => parameters,
            None | Some(Value::Null) => Vec::new(),
            Some(_) => bail!("its parameters are no list"),
        };
        for wanted in components::parameters(terms, self.rules.profile()) {
            self.add_parameter(&mut parameters, wanted, inherited, parameters_before)?;
        }
        if !parameters.is_empty() || self.own.pointer(&format!("{pointer}/parameters")).is_some() {
            operation.insert("parameters".to_owned(), parameters.into());
        }
        self.add_responses(map_at(operation, "responses")?)
    }

    /// The service's own declaration of the header stays, unless it is optional and the policy requires a key.
    fn add_parameter(
        &self,
        parameters: &mut Vec<Value>,
        wanted: Value,
        inherited: Option<&Vec<Value>>,
        before: Option<&Value>,
    ) -> anyhow::Result<()> {
        let name = |parameter: &Value| parameter.get("name").and_then(Value::as_str).map(str::to_ascii_lowercase);
        let is_same = |parameter: &Value| {
            self.resolve(parameter)
                .is_ok_and(|found| found.get("in") == wanted.get("in") && name(found) == name(&wanted))
        };
        let required_copy = |declared: &Value| {
            let declared = self.resolve(declared)?;
            let is_enough =
                declared.get("required") == Some(&true.into()) || wanted.get("required") != Some(&true.into());
            anyhow::Ok((!is_enough).then(|| with(declared.clone(), "required", true.into())))
        };
        if let Some(declared) = parameters.iter_mut().find(|parameter| is_same(parameter)) {
            if let Some(copy) = required_copy(declared)? {
                *declared = with(copy, REPLACES, declared.take());
            }
            return Ok(());
        }
        // It keeps its place, in case the author has added parameters after it.
        let place = before.and_then(Value::as_array).and_then(|before| before.iter().position(is_same));
        let added = match inherited.into_iter().flatten().find(|parameter| is_same(parameter)) {
            Some(declared) => required_copy(declared)?,
            None => Some(wanted.clone()),
        };
        if let Some(added) = added {
            parameters.insert(place.unwrap_or(usize::MAX).min(parameters.len()), with(added, ADDED, true.into()));
        }
        Ok(())
    }

    fn add_responses(&mut self, responses: &mut Object) -> anyhow::Result<()> {
        for (_, success) in responses.iter_mut().filter(|(status, _)| status.starts_with(['2', '3'])) {
            let headers = map_at(self.own_copy(success)?, "headers")?;
            for (name, _) in components::headers(true, self.rules.profile()) {
                add_header(headers, name, &reference("headers", name));
            }
        }
        for (status, refusal) in &self.refusals {
            if !responses.contains_key(status) {
                // A new status would hide what the service has declared for its whole class.
                let class = format!("{status:.1}XX");
                let Some(fallback) = responses.get(&class).or_else(|| responses.get("default")) else {
                    self.used.insert(status.clone());
                    responses.insert(status.clone(), reference("responses", status));
                    continue;
                };
                responses.insert(status.clone(), with(self.resolve(fallback)?.clone(), ADDED, true.into()));
            }
            if let Some(response) = responses.get_mut(status) {
                add_refusal(self.own_copy(response)?, refusal)?;
            }
        }
        Ok(())
    }

    /// Replaces a reference by a copy, since other operations may share its target.
    fn own_copy<'v>(&self, response: &'v mut Value) -> anyhow::Result<&'v mut Object> {
        if response.get("$ref").is_some() {
            *response = with(self.resolve(response)?.clone(), REPLACES, response.take());
        }
        response.as_object_mut().context("one of its responses is no map")
    }

    fn resolve<'v>(&'v self, mut value: &'v Value) -> anyhow::Result<&'v Value> {
        for _ in 0..=limits::MAX_OPENAPI_REFERENCES {
            let Some(reference) = value.get("$ref").and_then(Value::as_str) else { return Ok(value) };
            let target = local_pointer(reference).and_then(|pointer| self.own.pointer(&pointer));
            value =
                target.with_context(|| format!("{reference:?} is not in this file: bundle the document into one"))?;
        }
        bail!("its references form a circle: remove one")
    }

    fn add_components(&self, components: &mut Object) -> anyhow::Result<()> {
        let headers =
            [true, false].into_iter().flat_map(|of_success| components::headers(of_success, self.rules.profile()));
        let responses = self.refusals.iter().filter(|(status, _)| self.used.contains(*status));
        let all = headers
            .map(|(name, header)| ("headers", name, header))
            .chain(responses.map(|(status, response)| ("responses", status.as_str(), response.clone())))
            .chain([("schemas", "Problem", components::problem())]);
        for (section, name, component) in all {
            let name = component_name(name);
            if map_at(components, section)?.insert(name.clone(), with(component, ADDED, true.into())).is_some() {
                bail!("it has a component {name} of its own in `{section}`: rename that");
            }
        }
        Ok(())
    }
}

/// Adds a refusal to a response that the service gives with the same status.
///
/// A second media type would be enough by the specification. But code generators read each status with one schema, and
/// would crash on a refusal, whose `detail` is a text where FastAPI's is a list. So the service's schemas become unions.
fn add_refusal(response: &mut Object, refusal: &Value) -> anyhow::Result<()> {
    for (name, header) in refusal.get("headers").and_then(Value::as_object).into_iter().flatten() {
        add_header(map_at(response, "headers")?, name, header);
    }
    let (content, problem) = (map_at(response, "content")?, reference("schemas", "Problem"));
    for (_, media) in content.iter_mut().filter(|(name, _)| name.contains("json") || name.ends_with("/*")) {
        if let Some(schema) = media.get_mut("schema") {
            *schema = json!({ "anyOf": [problem, schema.take()] });
        }
    }
    if ![PROBLEM_TYPE, "application/*", "*/*"].iter().any(|name| content.contains_key(*name)) {
        content.insert(PROBLEM_TYPE.to_owned(), json!({ "schema": problem }));
    }
    Ok(())
}

fn add_header(headers: &mut Object, name: &str, header: &Value) {
    if !headers.keys().any(|declared| declared.eq_ignore_ascii_case(name)) {
        headers.insert(name.to_owned(), header.clone());
    }
}

fn remove_from_operation(operation: &mut Object) {
    operation.retain(|name, terms| name != TERMS || !terms.is_object());
    if let Some(parameters) =
        operation.get_mut("parameters").and_then(Value::as_array_mut).filter(|list| !list.is_empty())
    {
        parameters.retain_mut(restore);
        if parameters.is_empty() {
            operation.remove("parameters");
        }
    }
    edit(operation, "responses", |responses| {
        responses.retain(|_, response| restore(response));
        for response in responses.values_mut().filter_map(Value::as_object_mut) {
            edit(response, "headers", |headers| headers.retain(|_, header| !is_added_reference(header)));
            edit(response, "content", |content| {
                content.retain(|_, media| !media.get("schema").is_some_and(is_added_reference));
                for schema in content.values_mut().filter_map(|media| media.get_mut("schema")) {
                    if let Some([first, own]) =
                        schema.get_mut("anyOf").and_then(Value::as_array_mut).map(Vec::as_mut_slice)
                        && is_added_reference(first)
                    {
                        *schema = own.take();
                    }
                }
            });
        }
    });
}

/// Puts back what a copy has replaced. Returns false if the value was added.
fn restore(value: &mut Value) -> bool {
    if let Some(original) = value.get_mut(REPLACES) {
        *value = original.take();
    }
    value.get(ADDED).is_none() && !is_added_reference(value)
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

/// Returns a map within another, which is created if it is missing.
fn map_at<'a>(parent: &'a mut Object, name: &str) -> anyhow::Result<&'a mut Object> {
    let value = parent.entry(name).or_insert(Value::Null);
    if value.is_null() {
        *value = Object::new().into();
    }
    value.as_object_mut().with_context(|| format!("`{name}` is no map"))
}

fn with(mut object: Value, name: &str, value: Value) -> Value {
    if let Some(members) = object.as_object_mut() {
        members.insert(name.to_owned(), value);
    }
    object
}
