//! One instance of the layer with its routes, built from the options of a mount.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::Router;
use axum::http::request::Parts;
use axum::middleware::from_fn;
use axum::routing::{any, post};
use holdfast_client::http::{InFlight, KeySource, OnFailure, Profile, Rules, Stage, WebhookSender, endpoint_name};
use holdfast_client::layer::{Builder, IdempotencyLayer};

use crate::{App, gzip, handlers};

/// The options of a mount. One that is absent has the layer's default.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MountOptions {
    profile: Option<String>,
    in_flight: Option<String>,
    on_failure: Option<String>,
    stage: Option<String>,
    lease_ms: Option<u64>,
    retention_ms: Option<u64>,
    wait_ms: Option<u64>,
    work_limit_ms: Option<u64>,
    max_request_bytes: Option<usize>,
    request_limit_ms: Option<u64>,
    silence_ms: Option<u64>,
    record_limit_ms: Option<u64>,
    max_held_bytes: Option<usize>,
    methods: Option<Vec<String>>,
    endpoint: Option<String>,
    pages: Option<String>,
    challenge: Option<String>,
    compress: Option<String>,
    #[serde(alias = "webhook")]
    key: Option<KeyOptions>,
    scope_header: Option<String>,
    caller_header: Option<String>,
    #[serde(default)]
    repeatable: bool,
    #[serde(default)]
    shared_keys: bool,
    /// Without effect: a tower service that reads a body has to pass one on.
    #[serde(rename = "body_parser")]
    _body_parser: Option<bool>,
}

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum KeyOptions {
    UnverifiedHeader { receiver: String, header: String },
    UnverifiedJson { receiver: String, members: Vec<String> },
    Header { header: String },
    Form { field: String },
    Json { name: String, members: Vec<String> },
    Webhook { sender: Option<String>, secrets: Vec<String> },
}

/// Returns the routes below `/<name>/`, and their layer.
pub(crate) fn mount(app: &App, name: &str, options: MountOptions) -> anyhow::Result<(Router<App>, IdempotencyLayer)> {
    // Refuses invalid options at the start.
    options.apply_to_rules(Rules::default())?;
    let options = Arc::new(options);
    let (tenants, endpoints, changes) = (app.clone(), Arc::clone(&options), Arc::clone(&options));
    let builder = IdempotencyLayer::builder(app.client.clone())
        .tenant_of(move |parts| tenants.tenant(&parts.headers))
        .endpoint_of(move |parts| endpoints.endpoint(parts))
        .follow_policies_with(move |rules| changes.apply_to_rules(rules).unwrap_or_default());
    let layer = options.apply_to_builder(builder)?.build();

    let mut routes = Router::new()
        .route(&format!("/{name}/bare"), post(handlers::bare).fallback(handlers::scripted))
        .route(&format!("/{name}/saga"), post(handlers::saga).fallback(handlers::scripted))
        .route(&format!("/{name}/{{*rest}}"), any(handlers::scripted));
    routes = match options.compress.as_deref() {
        None => routes.layer(layer.clone()),
        Some("inside") => routes.layer(from_fn(gzip::compress)).layer(layer.clone()),
        Some("outside") => routes.layer(layer.clone()).layer(from_fn(gzip::compress)),
        Some(other) => bail!("compress is {other:?}: write inside or outside"),
    };
    Ok((routes, layer))
}

impl MountOptions {
    fn endpoint(&self, parts: &Parts) -> String {
        self.endpoint.clone().unwrap_or_else(|| endpoint_name(parts.method.as_str(), parts.uri.path()))
    }

    fn apply_to_rules(&self, mut rules: Rules) -> anyhow::Result<Rules> {
        let stages = [Stage::Off, Stage::Observe, Stage::Optional, Stage::Required, Stage::Strict];
        rules = set(rules, self.key.as_ref().map(KeyOptions::source).transpose()?, Rules::with_key_source);
        rules = set(rules, named(&self.profile, Profile::ALL)?, Rules::with_profile);
        rules = set(rules, named(&self.in_flight, [InFlight::Conflict, InFlight::Locked])?, Rules::with_in_flight);
        rules = set(rules, named(&self.on_failure, [OnFailure::Release, OnFailure::Lapse])?, Rules::with_on_failure);
        rules = set(rules, named(&self.stage, stages)?, Rules::with_stage);
        rules = set(rules, self.lease_ms.map(Duration::from_millis), Rules::with_lease);
        rules = set(rules, self.retention_ms.map(Duration::from_millis), Rules::with_retention);
        rules = set(rules, self.wait_ms.map(Duration::from_millis), Rules::with_wait);
        rules = set(rules, self.work_limit_ms.map(Duration::from_millis), Rules::with_work_limit);
        rules = if self.repeatable { rules.repeatable() } else { rules };
        rules = if self.shared_keys { rules.with_shared_keys() } else { rules };
        Ok(set(rules, self.max_request_bytes, Rules::with_max_request_bytes))
    }

    fn apply_to_builder(&self, mut builder: Builder) -> anyhow::Result<Builder> {
        let parse_all = |names: &Vec<String>| names.iter().map(|name| name.parse()).collect::<Result<Vec<_>, _>>();
        builder = set(builder, self.request_limit_ms.map(Duration::from_millis), Builder::request_limit);
        builder = set(builder, self.silence_ms.map(Duration::from_millis), Builder::buffer_idle_timeout);
        builder = set(builder, self.record_limit_ms.map(Duration::from_millis), Builder::record_limit);
        builder = set(builder, self.max_held_bytes, Builder::max_buffered_bytes);
        builder = set(builder, self.methods.as_ref().map(parse_all).transpose()?, Builder::methods);
        if let Some(name) = self.scope_header.clone() {
            builder = builder.scope_of(move |parts| Some(parts.headers.get(&name)?.to_str().ok()?.to_owned()));
        }
        if let Some(name) = self.caller_header.clone() {
            builder = builder.caller_of(move |parts| Some(parts.headers.get(&name)?.to_str().ok()?.to_owned()));
        }
        builder = set(builder, self.pages.clone(), Builder::pages);
        Ok(set(builder, self.challenge.as_deref().map(str::parse).transpose()?, Builder::challenge))
    }
}

impl KeyOptions {
    fn source(&self) -> anyhow::Result<KeySource> {
        let senders = [WebhookSender::Stripe, WebhookSender::GitHub, WebhookSender::Standard];
        Ok(match self {
            Self::UnverifiedHeader { receiver, header } => {
                KeySource::unverified_webhook_header(receiver, header.parse()?)?
            }
            Self::UnverifiedJson { receiver, members } => KeySource::unverified_webhook_json(receiver, members)?,
            Self::Header { header } => KeySource::header(header.parse()?),
            Self::Form { field } => KeySource::form(field)?,
            Self::Json { name, members } => KeySource::json(name, members)?,
            Self::Webhook { sender, secrets } => {
                KeySource::webhook(named(sender, senders)?.context("no sender")?, secrets)?
            }
        })
    }
}

/// Applies a setter if there is a value.
fn set<T, V>(target: T, value: Option<V>, setter: fn(T, V) -> T) -> T {
    match value {
        Some(value) => setter(target, value),
        None => target,
    }
}

/// Returns the variant with this name.
fn named<T: std::fmt::Debug, const N: usize>(name: &Option<String>, variants: [T; N]) -> anyhow::Result<Option<T>> {
    let Some(name) = name else { return Ok(None) };
    let found = variants.into_iter().find(|variant| format!("{variant:?}").eq_ignore_ascii_case(name));
    found.map(Some).with_context(|| format!("no option has the value {name:?}"))
}
