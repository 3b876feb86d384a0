//! Moves a home to another region and back under load, as an operator does before the maintenance of a region.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::proto::v1;

use super::deployment::{Deployment, PAUSE};
use super::report::{StepFailure, StepResult};
use super::steps::{LEASE, expect_one_charge, expect_replay};
use crate::base::clock;
use crate::cli::exit::Exit;

/// The number of concurrent customers, and the maximum number of payments of each: a light load that ends.
const CUSTOMERS: usize = 4;
const PAYMENTS: usize = 500;
/// Timeout of a switchover. It includes the time until a region that has just returned is ready.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between the two switchovers.
const BETWEEN_SWITCHOVERS: Duration = Duration::from_secs(2);

/// Moves a home to another region and back. Every payment meanwhile must be answered, and charged once.
pub(super) async fn failover(store: &Deployment, home: &str, to: &str, signature: &v1::Signature) -> StepResult {
    let from = acting_region(store, home).await?;
    if from == to {
        return Err(StepFailure::misconfigured(format!(
            "region {to} acts for home {home} already: name another one with --to"
        )));
    }
    let is_over = AtomicBool::new(false);
    let moves = async {
        let went = move_home(store, home, to, signature).await;
        tokio::time::sleep(BETWEEN_SWITCHOVERS).await;
        // Also if the first switchover did not complete in time, since it still may.
        let returned = move_home(store, home, &from, signature).await;
        is_over.store(true, Ordering::Relaxed);
        returned.and(went)
    };
    let customers = join_all((0..CUSTOMERS).map(|at| run_customer(store, at, home, &is_over)));
    let (moved, paid) = tokio::join!(moves, customers);
    paid.into_iter().collect::<StepResult>()?;
    moved
}

/// Makes payments until the switchovers are complete: in turn with a UUID, and with a tagged key of the home.
async fn run_customer(store: &Deployment, at: usize, home: &str, is_over: &AtomicBool) -> StepResult {
    for number in 0..PAYMENTS {
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        let payment = if number % 2 == 0 { store.payment(LEASE) } else { store.tagged_payment(Some(home), LEASE)? };
        let receipt = store.serve(at, &payment).await.map_err(as_violation)?;
        expect_replay(store.reserve(at + 1, &payment).await.map_err(as_violation)?, &receipt)?;
        expect_one_charge(store, &payment)?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Calls wait while a home moves. If one is not answered, or a key is in doubt, the drill has failed.
fn as_violation(miss: StepFailure) -> StepFailure {
    match miss {
        StepFailure::Inconclusive(problem) if problem.exit != Exit::Usage => {
            StepFailure::violated("every payment is answered while the home moves", problem.line())
        }
        StepFailure::Violated { .. } | StepFailure::Inconclusive(_) | StepFailure::Skipped(_) => miss,
    }
}

/// The acting region of a home, if it is the same in every partition and no key is in doubt.
async fn acting_region(store: &Deployment, home: &str) -> Result<String, StepFailure> {
    let node = store.node(0)?;
    let mut homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
    homes.retain(|one| one.home == home);
    let Some(first) = homes.first() else {
        return Err(StepFailure::misconfigured(format!(
            "there is no home {home} that can move: `holdfast ctl homes` lists those of a multi-region cluster"
        )));
    };
    let is_there = |one: &v1::HomeStatus| one.acting == first.acting && one.ended.iter().all(|ended| ended.lost);
    match homes.iter().all(is_there) {
        true => Ok(first.acting.clone()),
        false => Err(StepFailure::unavailable(format!(
            "home {home} is moving, or has keys in doubt: see `holdfast ctl homes`"
        ))),
    }
}

/// Moves a home, and waits until the region acts for it.
async fn move_home(store: &Deployment, home: &str, to: &str, signature: &v1::Signature) -> StepResult {
    let end = clock::monotonic().plus(SWITCHOVER_TIMEOUT);
    let mut is_requested = false;
    while clock::monotonic() < end {
        if !is_requested {
            let (signature, home, region) = (Some(signature.clone()), home.to_owned(), to.to_owned());
            let request = v1::MoveHomeRequest { signature, home, region };
            let node = store.node(0)?;
            match node.response(node.admin().move_home(request).await) {
                Ok(_) => is_requested = true,
                Err(problem) if problem.exit == Exit::Usage => return Err(problem.into()),
                Err(_) => {}
            }
        }
        if is_requested && acting_region(store, home).await.is_ok_and(|acting| acting == to) {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(StepFailure::unavailable(format!(
        "region {to} does not act for home {home} after {} s. Move the home by hand: `holdfast ctl home move {home} \
         --to {to} --reason drill`",
        SWITCHOVER_TIMEOUT.as_secs()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_while_a_home_moves_is_a_broken_promise() {
        let is_broken = |miss| matches!(as_violation(miss), StepFailure::Violated { .. });
        assert!(is_broken(StepFailure::unavailable("in doubt")) && is_broken(StepFailure::violated("a", "b")));
        // A limit of the tenant is not an effect of the switchover.
        assert!(!is_broken(StepFailure::misconfigured("a limit")));
    }
}
