//! Where a `Reserve` goes: golden scripts.
//!
//! Each line of `tests/scripts/route` is one situation. What it omits has the usual value:
//!
//! ```text
//! reserve role=leader      follower, starting: this node's part in the partition
//!         regions=multi    single; expanding: other regions still lack records; unassigned: no region acts yet
//!         me=eu acting=eu  this region, and the acting one
//!         epoch=3 open=3   the home's epoch in the global group, and the one that is open in this region (0: none)
//!         key_epoch=1
//!         endpoint=home    local, global: the consistency
//!         on_lapse=regrant hold
//!         fails=closed     open
//!         lease=held       none: no region can hold the home lease
//!         home=mixed       global: every key of the home is
//!         moving_to=us     a planned switchover is running
//!         grants=none      local: this region has granted the key as `local` and answers for it; ended: it did not
//!                          execute; epoch: a region has granted the key in an epoch
//!         completed=no     here: as this region recorded; all: in the merged record too
//! ```

use std::collections::BTreeMap;

use holdfast::base::ids::{Epoch, RegionName};
use holdfast::rules::multi_region::Home;
use holdfast::rules::multi_region::attempt::GrantScope;
use holdfast::rules::multi_region::route::{
    Deployment, KeyFacts, NodeRole, ReserveFacts, Route, RouteView, SharedHome, route_reserve,
};
use holdfast::rules::policy::Consistency;
use holdfast::rules::reservation::record::OnLapse;

use crate::script::Arguments;
use crate::scripts;

const FOLDER: &str = "tests/scripts/route";

/// One situation, with the facts of the key's records.
struct Situation {
    role: NodeRole,
    me: RegionName,
    home: Option<Home>,
    regions: String,
    open: Option<Epoch>,
    moving_to: Option<RegionName>,
    has_local_grants: bool,
    has_lease_holder: bool,
    consistency: Consistency,
    call: ReserveFacts,
    key: KeyFacts,
}

fn region(name: &str) -> RegionName {
    RegionName::parse(name).expect("a valid region name")
}

pub(super) fn home(acting: &RegionName, epoch: u64, is_global: bool) -> Home {
    Home {
        epoch: Epoch(epoch),
        acting: acting.clone(),
        incarnation: 0,
        lost: None,
        renewal: 1,
        renewed_in: Some(Epoch(epoch)),
        lease_ms: 10_000,
        ended: Vec::new(),
        global_since: is_global.then_some(Epoch(epoch)),
        horizon_ms: None,
        order: vec![region("eu"), region("us")],
        incarnations: BTreeMap::new(),
        voting: None,
    }
}

impl Situation {
    fn parse(arguments: &mut Arguments) -> Self {
        let mut text = |name: &str, usual: &str| arguments.text(name).unwrap_or_else(|| usual.to_owned());
        let number = |text: String| text.parse::<u64>().expect("a number");
        let (me, acting) = (region(&text("me", "eu")), region(&text("acting", "eu")));
        let (epoch, open) = (number(text("epoch", "3")), number(text("open", "3")));
        let is_global = text("home", "mixed") == "global";
        let regions = text("regions", "multi");
        let (grants, completed) = (text("grants", "none"), text("completed", "no"));
        Self {
            role: match text("role", "leader").as_str() {
                "leader" => NodeRole::Leader,
                "starting" => NodeRole::Starting,
                "follower" => NodeRole::Follower,
                other => panic!("unknown role {other}"),
            },
            home: (regions != "unassigned").then(|| home(&acting, epoch, is_global)),
            me,
            regions,
            open: (open > 0).then_some(Epoch(open)),
            moving_to: arguments.text("moving_to").map(|name| region(&name)),
            has_local_grants: matches!(grants.as_str(), "local" | "ended"),
            has_lease_holder: arguments.text("lease").is_none_or(|lease| lease != "none"),
            consistency: match arguments.text("endpoint").as_deref() {
                Some("local") => Consistency::Local,
                Some("home") | None => Consistency::Home,
                Some("global") => Consistency::Global,
                Some(other) => panic!("unknown consistency {other}"),
            },
            call: ReserveFacts {
                key_epoch: Epoch(arguments.number("key_epoch").unwrap_or(1)),
                on_lapse: match arguments.text("on_lapse").as_deref() {
                    Some("hold") => OnLapse::Hold,
                    Some("regrant") | None => OnLapse::Regrant,
                    Some(other) => panic!("unknown on_lapse {other}"),
                },
                fails_open: arguments.text("fails").is_some_and(|fails| fails == "open"),
            },
            key: KeyFacts {
                is_completed_here: matches!(completed.as_str(), "here" | "all"),
                is_completed_anywhere: completed == "all",
                has_epoch_grant: grants == "epoch",
                is_owned: grants == "local",
            },
        }
    }

    /// The route, and whether the key's records were read for it.
    fn route(&self) -> (Route, bool) {
        let shared = SharedHome {
            me: &self.me,
            home: self.home.as_ref(),
            redirect_to: self.moving_to.as_ref(),
            has_local_grants: self.has_local_grants,
            has_lease_holder: self.has_lease_holder,
            consistency: self.consistency,
        };
        let deployment = match self.regions.as_str() {
            "single" => Deployment::Single,
            "expanding" => Deployment::Expanding(shared),
            _ => Deployment::Multi(shared),
        };
        let mut view = RouteView { role: self.role, open: self.open, deployment, records: None };
        let route = route_reserve(&view, &self.call);
        if route != Route::ReadRecords {
            return (route, false);
        }
        view.records = Some(self.key);
        (route_reserve(&view, &self.call), true)
    }
}

fn render((route, has_read): (Route, bool)) -> String {
    let text = match route {
        Route::ReadRecords => unreachable!("the records are read"),
        Route::ReplayMerged => "replay the merged record".to_owned(),
        Route::ReplayRegional => "replay the regional record".to_owned(),
        Route::GrantHere { scope, is_flagged } => {
            let scope = match scope {
                GrantScope::Local => "as local".to_owned(),
                GrantScope::Epoch(epoch) => format!("in epoch {epoch}"),
            };
            format!("serve here {scope}{}", if is_flagged { ", flagged" } else { "" })
        }
        Route::ToRegion(region) => format!("to region {region}"),
        Route::ToLeader => "to the leader".to_owned(),
        Route::WaitForStart => "wait until this node serves".to_owned(),
        Route::WaitForEpoch => "wait for the epoch".to_owned(),
        Route::Unassigned => "no region acts yet".to_owned(),
    };
    if has_read { format!("{text} (the records were read)") } else { text }
}

/// Runs a script. Returns it with the current routes.
fn run(name: &str, text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut lines = text.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        out.push_str(line);
        out.push('\n');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut arguments = Arguments::parse(line, format!("{name}:{}", number + 1));
        assert_eq!(arguments.command, "reserve", "{name}:{}", number + 1);
        let situation = Situation::parse(&mut arguments);
        arguments.finish();
        if lines.next_if(|(_, line)| *line == "----").is_some() {
            while lines.next_if(|(_, line)| !line.is_empty()).is_some() {}
        }
        out.push_str("----\n");
        out.push_str(&render(situation.route()));
        out.push('\n');
    }
    out
}

#[test]
fn routes_are_as_they_stand() {
    scripts::hold(FOLDER, run);
}

#[test]
fn every_route_occurs() {
    let all: String = scripts::all(FOLDER).into_iter().map(|(_, text)| text).collect();
    let routes = [
        "replay the merged",
        "replay the regional",
        "serve here as local (",
        "as local, flagged",
        "in epoch",
        "to region",
        "to the leader",
        "wait until this node serves",
        "wait for the epoch",
        "no region acts yet",
    ];
    let missing: Vec<&str> = routes.into_iter().filter(|route| !all.contains(route)).collect();
    assert!(missing.is_empty(), "no script has {missing:?}");
}
