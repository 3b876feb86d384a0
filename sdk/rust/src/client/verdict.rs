//! The decision of the gate, as a pure function. `gate` gathers the facts. The SDKs of other languages have the same
//! function, and test it with the vectors that the tests of this file write.

/// The result of a look. If its connections differ, the later variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    /// Nothing listens at the address.
    Refused,
    /// Nothing has come from a node.
    Silent,
    /// A node has answered that it is cut off, or that its disk hangs.
    Unhealthy,
    /// This process lacks files or ports, or a node or a proxy has refused the request.
    Unknown,
    Healthy,
}

/// What a node has said to a Peek.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeekAnswer {
    /// The Peek was not sent, was lost or refused, or a proxy has answered it.
    Missing,
    /// The key is completed, running, lapsed or held.
    InUse,
    /// The key is unused, and its leader has confirmed that.
    Unused,
    /// The replica of a healthy node lacks the key.
    UnusedOnHealthy,
    /// The replica of an unhealthy node lacks the key.
    UnusedOnUnhealthy,
    /// The node cannot read its replica, and so cannot replay either.
    Unavailable,
}

/// The look at one address, and the answer of the node that it has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inquiry {
    pub(super) finding: Finding,
    pub(super) answer: PeekAnswer,
}

/// What the gate knows about one failed Reserve.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// The Reserve has failed as `overloaded`.
    pub(super) is_overload: bool,
    /// A node has been heard since the Reserve began to fail.
    pub(super) is_heard: bool,
    /// The result of [`Step::Ask`].
    pub(super) answer: Option<PeekAnswer>,
    /// How many addresses may get calls.
    pub(super) addresses: usize,
    /// The results of [`Step::Look`] so far.
    pub(super) inquiries: Vec<Inquiry>,
    /// [`Step::Wait`] is done.
    pub(super) has_waited: bool,
}

/// The verdict, or what the gate has to do for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Send a Peek to the node that was heard last.
    Ask,
    /// Inquire at all addresses, unless that has begun, and wait until one more inquiry ends.
    Look,
    /// Wait until the time limit of a send has passed since any node was heard.
    Wait,
    /// The request runs unprotected.
    Open,
    /// The request does not run.
    Close,
}

/// Returns the next step. The gate calls it again after each one, until it returns `Open` or `Close`.
pub(super) fn decide(facts: &Facts) -> Step {
    let Facts { is_overload, is_heard, answer, addresses, ref inquiries, has_waited } = *facts;
    let has = |wanted| answer == Some(wanted) || inquiries.iter().any(|inquiry| inquiry.answer == wanted);
    if has(PeekAnswer::InUse) {
        return Step::Close;
    }
    if has(PeekAnswer::Unused) {
        return Step::Open;
    }
    let may_ask = is_heard && answer.is_none();
    if inquiries.is_empty() && may_ask {
        return Step::Ask;
    }
    // The handshakes of a look would add to an overload. But a leader that cannot commit also refuses Reserves as
    // `overloaded`, because they pile up.
    if is_overload && answer != Some(PeekAnswer::UnusedOnUnhealthy) {
        return Step::Close;
    }
    if inquiries.len() < addresses {
        return Step::Look;
    }
    if inquiries.iter().any(|inquiry| inquiry.may_have_response()) {
        return Step::Close;
    }
    if inquiries.iter().any(|inquiry| inquiry.finding.has_node()) {
        return Step::Open;
    }
    // No new connection has reached a node. A proxy that drains, or is at its limit, still passes other calls.
    if is_heard {
        return if may_ask { Step::Ask } else { Step::Close };
    }
    let is_dead = inquiries.iter().all(|inquiry| inquiry.finding == Finding::Refused);
    if is_dead || has_waited { Step::Open } else { Step::Wait }
}

impl Finding {
    /// Whether a node has answered, which can be asked.
    pub(super) fn has_node(self) -> bool {
        matches!(self, Self::Healthy | Self::Unhealthy)
    }
}

impl Inquiry {
    /// Behind a balancer, the look may reach a healthy node that has the key, and the Peek one that is cut off.
    fn may_have_response(self) -> bool {
        match self.finding {
            Finding::Refused | Finding::Silent => false,
            Finding::Unknown => true,
            Finding::Unhealthy => self.answer == PeekAnswer::Missing,
            Finding::Healthy => self.answer != PeekAnswer::UnusedOnHealthy,
        }
    }
}

#[cfg(test)]
mod tests;
