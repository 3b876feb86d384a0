//! The pages that only show. Each answers one question.

mod audit;
pub(super) mod doubt;
mod endpoints;
mod governance;
pub(super) mod key_list;
mod keys;
mod nodes;
mod now;
mod policies;
mod regions;
mod runbooks;
mod tenants;
mod todo;

use http::StatusCode;

pub(super) use self::keys::{lookup, meaning};
pub(super) use self::policies::PolicyCache;
pub(super) use self::regions::acting_regions;
#[cfg(test)]
pub(super) use self::runbooks::text as runbook_text;
pub(super) use self::todo::selection_value;
use super::layout::{Page, Refusal};
use super::visit::Visit;

/// The page at a path below the root.
pub(super) async fn respond(visit: &Visit<'_>, path: &str) -> Result<Page, Refusal> {
    match path {
        "" => Ok(now::page(visit)),
        "todo" => todo::page(visit).await,
        "nodes" => Ok(nodes::page(visit)),
        "regions" => Ok(regions::page(visit)),
        "endpoints" => endpoints::page(visit).await,
        "keys" => Ok(keys::page(visit).await),
        "tenants" => tenants::page(visit).await,
        "policies" => policies::page(visit).await,
        "governance" => governance::page(visit).await,
        "audit" => audit::page(visit).await,
        _ => {
            let runbook = path.strip_prefix("runbooks/").and_then(runbooks::page);
            runbook.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "There is no such page."))
        }
    }
}

/// Says whose stored keys a page counts, in a cluster of several regions.
fn stored_here(visit: &Visit<'_>) -> maud::Html {
    maud::html! {
        @if !visit.region.is_single_region() {
            p.hint { "Stored keys and their size are those of region " (visit.region.name()) ". Each region counts the keys that it has granted." }
        }
    }
}
