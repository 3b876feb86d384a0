//! Adds the contract of keys to the value of an OpenAPI document.
//!
//! Everything that is added can be recognised, by a mark or by its reference. Each run first removes it, so the result
//! depends only on the service's own description and on the policies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, bail};
use holdfast_client::http::Rules;
use serde_json::{Value, json};

use super::additions::{self, ADDED, Object, REPLACES, TERMS, with};
use super::components::{self, PROBLEM_TYPE, component_name, reference};
use super::pointers::{self, local_pointer};
use super::resolver::{Resolver, how_to_bundle, reference_of};
use super::terms::Terms;

/// The name and the terms of each operation that changes something, by its pointer.
pub(super) type Operations = BTreeMap<String, (String, Option<Terms>)>;

/// A document with its contract.
pub(super) struct Stated {
    pub(super) value: Value,
    /// The operations that each warning is about.
    pub(super) warnings: BTreeMap<String, Vec<String>>,
}

struct Writer<'a> {
    /// The document without earlier additions.
    own: &'a Value,
    resolver: Resolver<'a>,
    rules: &'a Rules,
    /// The responses that operations share, by their names without the prefix.
    shared: BTreeMap<String, Value>,
    /// Those about the current operation.
    warnings: BTreeSet<String>,
}

/// Whether the author has excluded this operation.
pub(super) fn is_exempt(operation: &Value) -> bool {
    operation.get(TERMS) == Some(&Value::Bool(false))
}

/// Returns the document with the contract. Its references to other files are relative to `folder`.
///
/// # Errors
/// If a protected operation is malformed, or has a reference in place of something that has to change.
pub(super) fn state(document: &Value, folder: &Path, operations: &Operations, rules: &Rules) -> anyhow::Result<Stated> {
    let mut own = additions::remove(document, operations.keys());
    pointers::remove_moves(&mut own, document)?;
    let (mut stated, mut warnings) = (own.clone(), BTreeMap::<_, Vec<_>>::new());
    let (resolver, refusals) = (Resolver::new(&own, folder), components::refusals(rules));
    let mut writer = Writer { own: &own, resolver, rules, shared: BTreeMap::new(), warnings: BTreeSet::new() };
    for (pointer, (name, terms)) in operations {
        let Some(terms) = terms else { continue };
        refuse_references(document, pointer).with_context(|| name.clone())?;
        let operation = stated.pointer_mut(pointer).and_then(Value::as_object_mut);
        let operation = operation.with_context(|| format!("{name}: write the method in lower case"))?;
        let before = document.pointer(&format!("{pointer}/parameters"));
        writer.add_terms(operation, pointer, *terms, before).with_context(|| name.clone())?;
        let responses = map_at(operation, "responses");
        responses.and_then(|responses| writer.add_responses(responses, &refusals)).with_context(|| name.clone())?;
        for warning in std::mem::take(&mut writer.warnings) {
            warnings.entry(warning).or_default().push(name.clone());
        }
    }
    if operations.values().any(|(_, terms)| terms.is_some()) {
        writer.add_components(map_at(stated.as_object_mut().context("it is no map")?, "components")?)?;
    }
    for (warning, name) in writer.detach_referrers(&mut stated, operations)? {
        warnings.entry(warning).or_default().push(name);
    }
    let value = pointers::add_moves(&stated)?;
    pointers::check_targets(document, &value)?;
    Ok(Stated { value, warnings })
}

/// Refuses a `$ref` in place of an operation or of all its responses. A bundler lets what is added beside it replace the
/// target's members, so the operation would lose its own responses and parameters.
fn refuse_references(document: &Value, operation: &str) -> anyhow::Result<()> {
    for (what, pointer) in [("the operation", operation.to_owned()), ("`responses`", format!("{operation}/responses"))]
    {
        let Some(reference) = document.pointer(&pointer).and_then(reference_of) else { continue };
        let first = match document.pointer(&format!("{operation}/{TERMS}")) {
            Some(_) => "an earlier run has added members that hide the target's. Remove them, and then ",
            None => "",
        };
        bail!("{what} is a reference to {reference:?}, which cannot be changed: {first}{}", how_to_bundle(reference));
    }
    Ok(())
}

impl Writer<'_> {
    fn add_terms(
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
        let inherited = self.own.pointer(&format!("{item}/parameters"));
        let mut parameters = parameter_list(operation.remove("parameters"))?;
        // The list of the path item does not change, so it may be a reference itself.
        let inherited = inherited.map(|list| self.inherited_parameters(list)).unwrap_or_default();
        let wanted = components::parameters(terms, self.rules.profile());
        for declared in &parameters {
            self.check_parameter(declared, &wanted)?;
        }
        for declared in &inherited {
            if let Err(error) = self.check_parameter(declared, &wanted) {
                self.warn_of_override(&error);
            }
        }
        for wanted in wanted {
            self.add_parameter(&mut parameters, wanted, &inherited, parameters_before)?;
        }
        if !parameters.is_empty() || self.own.pointer(&format!("{pointer}/parameters")).is_some() {
            operation.insert("parameters".to_owned(), parameters.into());
        }
        Ok(())
    }

    fn inherited_parameters(&mut self, list: &Value) -> Vec<Value> {
        match self.copy(list) {
            Ok(list) => list.as_array().cloned().unwrap_or_default(),
            Err(error) => {
                self.warnings
                    .insert(format!("if the path's parameters have the key's header, it is there twice: {error:#}"));
                Vec::new()
            }
        }
    }

    /// A parameter of an operation overrides that of its path, so the result is valid without reading or copying the latter.
    fn warn_of_override(&mut self, error: &anyhow::Error) {
        self.warnings.insert(format!("the key's header is added, and overrides one of the path: {error:#}"));
    }

    /// Looks for a parameter with which the operation would ask for two keys.
    fn check_parameter(&mut self, declared: &Value, wanted: &[Value]) -> anyhow::Result<()> {
        let names_key = |text: &str| ["idempot", "repeatab"].iter().any(|word| text.to_lowercase().contains(word));
        match self.resolver.resolve(declared) {
            Ok(found) if wanted.iter().any(|wanted| is_same_parameter(&found.value, wanted)) => {}
            Ok(found) => {
                let name = found.value.get("name").and_then(Value::as_str).filter(|name| names_key(name));
                self.warnings.extend(name.map(|name| {
                    format!(
                        "callers are asked for two keys, since {name:?} looks like one too. If the gateway or \
                         middleware reads the key from it, set `{TERMS}: false` on the operation; otherwise remove it"
                    )
                }));
            }
            Err(error) if reference_of(declared).is_some_and(names_key) => return Err(error),
            Err(error) => {
                self.warnings.insert(format!("if this parameter is the key's header, it is there twice: {error:#}"));
            }
        }
        Ok(())
    }

    /// The service's own declaration of the header stays, unless it is optional and the policy requires a key.
    fn add_parameter(
        &mut self,
        parameters: &mut Vec<Value>,
        wanted: Value,
        inherited: &[Value],
        before: Option<&Value>,
    ) -> anyhow::Result<()> {
        if let Some(declared) = self.find_parameter(parameters, &wanted).and_then(|at| parameters.get_mut(at)) {
            if let Some(copy) = self.required_copy(declared, &wanted)? {
                *declared = with(copy, REPLACES, declared.take());
            }
            return Ok(());
        }
        // It keeps its place, in case the author has added parameters after it.
        let place = before.and_then(Value::as_array).and_then(|before| self.find_parameter(before, &wanted));
        let added = match self.find_parameter(inherited, &wanted).and_then(|at| inherited.get(at)) {
            Some(declared) => self.required_copy(declared, &wanted).unwrap_or_else(|error| {
                self.warn_of_override(&error);
                Some(wanted)
            }),
            None => Some(wanted),
        };
        if let Some(added) = added {
            parameters.insert(place.unwrap_or(usize::MAX).min(parameters.len()), with(added, ADDED, true.into()));
        }
        Ok(())
    }

    fn find_parameter(&mut self, parameters: &[Value], wanted: &Value) -> Option<usize> {
        let is_same =
            |one: &Value| self.resolver.resolve(one).is_ok_and(|found| is_same_parameter(&found.value, wanted));
        parameters.iter().position(is_same)
    }

    /// Returns `None` if the declaration asks for enough.
    fn required_copy(&mut self, declared: &Value, wanted: &Value) -> anyhow::Result<Option<Value>> {
        let is_required = |parameter: &Value| parameter.get("required") == Some(&true.into());
        if !is_required(wanted) || is_required(&self.resolver.resolve(declared)?.value) {
            return Ok(None);
        }
        Ok(Some(with(self.copy(declared)?, "required", true.into())))
    }

    fn add_responses(&mut self, responses: &mut Object, refusals: &BTreeMap<String, Value>) -> anyhow::Result<()> {
        for (_, success) in responses.iter_mut().filter(|(status, _)| status.starts_with(['2', '3'])) {
            let headers = map_at(self.own_copy(success)?, "headers")?;
            for (name, _) in components::headers(true, self.rules.profile()) {
                add_header(headers, name, &reference("headers", name));
            }
        }
        for (status, refusal) in refusals {
            if let Some(response) = responses.get_mut(status) {
                add_refusal(self.own_copy(response)?, refusal)?;
                continue;
            }
            // A new status would hide what the service has declared for its whole class.
            let response = match responses.get(&format!("{status:.1}XX")).or_else(|| responses.get("default")) {
                Some(fallback) => self.refusal_or(fallback, status, refusal)?,
                None => self.share(status, refusal.clone()),
            };
            responses.insert(status.clone(), response);
        }
        Ok(())
    }

    /// The response of a status that is a refusal, or else the service's `fallback`.
    fn refusal_or(&mut self, fallback: &Value, status: &str, refusal: &Value) -> anyhow::Result<Value> {
        let mut both = self.copy(fallback)?;
        let name = fallback_name(fallback, &both);
        add_refusal(both.as_object_mut().context("one of its responses is no map")?, refusal)?;
        let [ours, own] =
            [refusal, &both].map(|one| one.get("description").and_then(Value::as_str).unwrap_or_default());
        let description =
            format!("{ours} Or the service's own response{}{own}", if own.is_empty() { "." } else { ": " });
        Ok(self.share(&format!("{status}_{name}"), with(both, "description", description.into())))
    }

    /// Returns a reference to a component with this response. If another one has the name, it gets a number.
    fn share(&mut self, name: &str, response: Value) -> Value {
        let (mut numbered, mut number) = (name.to_owned(), 1);
        while self.shared.get(&numbered).is_some_and(|other| *other != response) {
            number += 1;
            numbered = format!("{name}_{number}");
        }
        let reference = reference("responses", &numbered);
        self.shared.insert(numbered, response);
        reference
    }

    /// Replaces a reference by a copy, since other operations may share its target.
    fn own_copy<'v>(&mut self, response: &'v mut Value) -> anyhow::Result<&'v mut Object> {
        if response.get("$ref").is_some() {
            *response = with(self.copy(response)?, REPLACES, response.take());
        }
        response.as_object_mut().context("one of its responses is no map")
    }

    fn copy(&mut self, value: &Value) -> anyhow::Result<Value> {
        self.resolver.resolve(value)?.into_copy()
    }

    /// Replaces each reference to a changed response or parameter by a copy of what it was. A GET that shares them with
    /// a protected operation would otherwise seem to need a key, and to be refused. Returns a warning for each reference to
    /// another changed part, with the name of that part's operation.
    fn detach_referrers(
        &mut self,
        stated: &mut Value,
        operations: &Operations,
    ) -> anyhow::Result<Vec<(String, String)>> {
        let (mut copies, mut warnings) = (Vec::new(), Vec::new());
        for (place, reference) in pointers::references(stated) {
            let Some(pointer) = local_pointer(reference) else { continue };
            let ends = pointer.match_indices('/').map(|(at, _)| at).chain([pointer.len()]);
            let mut splits = ends.filter_map(|at| pointer.split_at_checked(at));
            let found = splits.find_map(|(operation, within)| Some((operations.get(operation)?, within)));
            let Some(((name, _), within)) = found else { continue };
            let now = local_pointer(&pointers::with_moves(reference, stated)).and_then(|moved| stated.pointer(&moved));
            if self.own.pointer(&pointer).is_none_or(|before| Some(before) == now) {
                continue;
            }
            if !matches!(within.split('/').collect::<Vec<_>>().as_slice(), ["", "responses" | "parameters", _]) {
                let advice = how_to_bundle(reference);
                let warning =
                    format!("{place} refers to {reference:?}, and so seems protected too. If it is not, {advice}");
                warnings.push((warning, name.clone()));
                continue;
            }
            let referrer = stated.pointer(&place).cloned().unwrap_or_default();
            copies.push((place, with(self.copy(&referrer)?, REPLACES, referrer)));
        }
        for (place, copy) in copies {
            if let Some(referrer) = stated.pointer_mut(&place) {
                *referrer = copy;
            }
        }
        Ok(warnings)
    }

    fn add_components(&self, components: &mut Object) -> anyhow::Result<()> {
        let headers =
            [true, false].into_iter().flat_map(|of_success| components::headers(of_success, self.rules.profile()));
        let all = headers
            .map(|(name, header)| ("headers", name, header))
            .chain(self.shared.iter().map(|(name, response)| ("responses", name.as_str(), response.clone())))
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

/// The name of the component that a response or its schema refers to. Code generators make the name of a type of it.
fn fallback_name(written: &Value, resolved: &Value) -> String {
    let media = resolved.get("content").and_then(Value::as_object).into_iter().flat_map(Object::values);
    let mut named = [written].into_iter().chain(media.filter_map(|media| media.get("schema")));
    let name = named.find_map(|value| reference_of(value)?.strip_prefix("#/components/")?.rsplit('/').next());
    name.unwrap_or("Default").chars().filter(char::is_ascii_alphanumeric).collect()
}

fn parameter_list(parameters: Option<Value>) -> anyhow::Result<Vec<Value>> {
    match parameters {
        Some(Value::Array(parameters)) => Ok(parameters),
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(other) => match reference_of(&other) {
            Some(reference) => bail!("`parameters` is a reference to {reference:?}: {}", how_to_bundle(reference)),
            None => bail!("its parameters are no list"),
        },
    }
}

fn is_same_parameter(one: &Value, other: &Value) -> bool {
    let name = |parameter: &Value| parameter.get("name").and_then(Value::as_str).map(str::to_ascii_lowercase);
    one.get("in") == other.get("in") && name(one) == name(other)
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
    if let Some(reference) = content.get("$ref").and_then(Value::as_str) {
        bail!("the `content` of a response is a reference to {reference:?}: {}", how_to_bundle(reference));
    }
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

/// Returns a map within another, which is created if it is missing.
fn map_at<'a>(parent: &'a mut Object, name: &str) -> anyhow::Result<&'a mut Object> {
    let value = parent.entry(name).or_insert(Value::Null);
    if value.is_null() {
        *value = Object::new().into();
    }
    value.as_object_mut().with_context(|| format!("`{name}` is no map"))
}
