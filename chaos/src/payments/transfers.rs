//! How services fail, and the check that settles the keys of transfers from the log of effects.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::client::{FencingToken, Grant};
use holdfast_client::proto::v1 as api;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use super::effect_log::{Order, OrderKind};
use super::{DEADLINE, DIES_ONE_IN, LEASE, PaymentsWorkload, PlantedBug, SLOW_MS, TENANT, locked, receipt};
use crate::check_server::{Answer, Question};

/// The check fails one question in this many. One answer in as many is slow, so that the key may have changed meanwhile.
const TROUBLE_ONE_IN: u32 = 10;
/// A transfer's retry fails in one case of this many, at each stage.
const RETRY_FAILS_ONE_IN: u32 = 20;
/// The nodes that a service tries for `End`.
const END_SENDS: usize = 3;

/// Where a service fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    BeforeEffect,
    AfterEffect,
}

impl PaymentsWorkload {
    /// The check of transfers.
    pub async fn answer(self: Arc<Self>, question: Question) -> Answer {
        let asked = question.fencing_token.parse().ok().filter(|_| !self.one_in(TROUBLE_ONE_IN));
        let answer = asked.map_or(Answer::Unavailable, |asked| self.look_up(&question, asked));
        if self.one_in(TROUBLE_ONE_IN) {
            sleep(Duration::from_millis(self.random(|random| random.random_range(SLOW_MS)))).await;
        }
        answer
    }

    /// Whether the service fails now. That of a transfer dies, or reports a 500.
    pub(super) async fn fails(&self, order: Order, class: OrderKind, grant: &Grant, stage: Stage) -> bool {
        if class != OrderKind::Transfer {
            return self.one_in(DIES_ONE_IN);
        }
        // First attempts fail in turn, so that a short run has every case.
        let (fails, reports) = match (grant.attempt(), order % 5) {
            (1, turn @ (0 | 1)) => (stage == Stage::BeforeEffect, turn == 0),
            (1, turn @ (2 | 3)) => (stage == Stage::AfterEffect, turn == 2),
            _ => (self.one_in(RETRY_FAILS_ONE_IN), self.one_in(2)),
        };
        if fails && reports {
            self.update_order(order, |logged| logged.ended.push(grant.fencing()));
            self.report_failure(grant).await;
        }
        fails
    }

    /// If no node takes the report, the lease ends in silence.
    async fn report_failure(&self, grant: &Grant) {
        let request = api::EndRequest {
            tenant: grant.tenant().to_owned(),
            key: grant.key().to_owned(),
            token: grant.token().to_owned(),
            response: Some(api::Envelope { status: 500, body: "it has failed".into(), headers: Vec::new() }),
            lease_ms: u32::try_from(LEASE.as_millis()).ok(),
            ..api::EndRequest::default()
        };
        let first = self.random(|random| random.random_range(0..self.nodes.len()));
        for node in self.nodes.iter().cycle().skip(first).take(END_SENDS) {
            if let Ok(Ok(_)) = timeout(DEADLINE / 4, node.clone().end(request.clone())).await {
                return;
            }
        }
    }

    fn look_up(&self, question: &Question, asked: FencingToken) -> Answer {
        let mut effect_log = locked(&self.effect_log);
        let Some((order, logged)) = effect_log.iter_mut().find(|(_, logged)| logged.key == question.key) else {
            return Answer::NotExecuted;
        };
        if question.tenant != TENANT {
            logged.leaked = Some(format!("the check was asked for the tenant {}", question.tenant));
            return Answer::Unavailable;
        }
        logged.verdicts += 1;
        match (logged.find_or_clear(asked), self.planted_bugs.contains(&PlantedBug::LyingCheck)) {
            (Some(token), false) => Answer::Executed(receipt(*order, token)),
            (None, true) => Answer::Executed(receipt(*order, asked)),
            (None, false) | (Some(_), true) => Answer::NotExecuted,
        }
    }
}
