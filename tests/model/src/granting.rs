//! Who may grant the key, by what the leader of a region knows (R5, R13, R17). `holdfast::rules::multi_region::route` decides.

use holdfast::base::ids::Epoch;
use holdfast::rules::multi_region::attempt::GrantScope;
use holdfast::rules::multi_region::route::{
    Deployment, KeyFacts, NodeRole, ReserveFacts, Route, RouteView, SharedHome, route_reserve,
};
use holdfast::rules::policy::Consistency;
use holdfast::rules::reservation::record::OnLapse;

use crate::product::{Cache, NAMES, home};
use crate::rule::{Rule, Rules};

/// What the leader of a region knows when it receives a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub(crate) struct Known {
    /// The endpoint is `local`.
    pub(crate) is_local_endpoint: bool,
    /// The endpoint fails open.
    pub(crate) fails_open: bool,
    /// No region can hold the home lease.
    pub(crate) is_unleased: bool,
    /// This region has granted the key, and executes it or did.
    pub(crate) is_owned: bool,
    /// A region has granted the key in an epoch.
    pub(crate) has_epoch_grant: bool,
    /// This region acts for the home, and the current epoch is open.
    pub(crate) acts: bool,
    /// The key is of a later epoch than this region knows.
    pub(crate) is_minted_later: bool,
}

/// Which region may grant the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Granting {
    /// This one, without asking others.
    Local,
    /// This one, in its epoch.
    InEpoch,
    /// Another one, or none.
    Elsewhere,
}

impl Known {
    /// Whether this region answers for the key as `local`.
    pub(crate) fn is_local(self, rules: Rules) -> bool {
        Known { is_minted_later: false, ..self }.granting(rules) == Granting::Local
    }

    /// Decides which region may grant the key. Without a rule, the product does not get the fact that the rule needs.
    pub(crate) fn granting(self, rules: Rules) -> Granting {
        thread_local!(static ROUTES: Cache<Known, Granting> = Cache::new());
        let shown = Known {
            has_epoch_grant: self.has_epoch_grant && rules.on(Rule::R17Known),
            is_minted_later: self.is_minted_later && rules.on(Rule::R17Behind),
            ..self
        };
        match ROUTES.with(|cache| cache.get(shown, route)) {
            Granting::InEpoch if self.is_minted_later && rules.on(Rule::R13Superseded) => Granting::Elsewhere,
            granting @ (Granting::Local | Granting::InEpoch | Granting::Elsewhere) => granting,
        }
    }
}

/// The product's route, for the leader of region 0 in epoch 1.
fn route(known: &Known) -> Granting {
    let home = home(usize::from(!known.acts), Epoch::FIRST);
    let shared = SharedHome {
        me: &NAMES[0],
        home: Some(&home),
        redirect_to: None,
        has_local_grants: known.is_owned && (known.is_local_endpoint || known.fails_open),
        has_lease_holder: !known.is_unleased,
        consistency: if known.is_local_endpoint { Consistency::Local } else { Consistency::Home },
    };
    let view = RouteView {
        role: NodeRole::Leader,
        open: Some(Epoch::FIRST),
        deployment: Deployment::Multi(shared),
        records: Some(KeyFacts {
            has_epoch_grant: known.has_epoch_grant,
            is_owned: known.is_owned,
            ..KeyFacts::default()
        }),
    };
    let key_epoch = Epoch(1 + u64::from(known.is_minted_later));
    let call = ReserveFacts { key_epoch, on_lapse: OnLapse::Regrant, fails_open: known.fails_open };
    let Route::GrantHere { scope, .. } = route_reserve(&view, &call) else { return Granting::Elsewhere };
    match scope {
        GrantScope::Local => Granting::Local,
        GrantScope::Epoch(_) => Granting::InEpoch,
    }
}
