//! The regions of a multi-region cluster: which may act for homes, which drain, and which were removed.
//!
//! A region's name is never reused, since streams and grants contain it.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::RegionName;
use crate::base::limits;

/// The state of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionState {
    /// It serves calls and may act for homes.
    Active,
    /// It serves calls, and its homes move to other regions.
    Draining,
    /// It was removed from the cluster for good.
    Removed,
}

/// The registration of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionEntry {
    /// Its state.
    pub state: RegionState,
    /// Whether it is a witness: it votes in the global groups and never acts for a home.
    pub is_witness: bool,
    /// The nodes that create the region, which all have to be running for that. Empty if the cluster was created with
    /// it. Of a removed region, also its last nodes: their numbers are not reused.
    pub founders: BTreeSet<u64>,
    /// The data directory whose node created the region. Empty if it is not created yet, or the cluster was created
    /// with it.
    pub created_on: String,
    /// Whether the region was declared lost while it drained. Its removal then does not wait for mutations that it has
    /// not replicated.
    pub is_declared_lost: bool,
}

impl RegionEntry {
    /// A region that is not created yet, or that the cluster was created with.
    #[must_use]
    pub fn new(standing: RegionState, is_witness: bool, founders: BTreeSet<u64>) -> Self {
        Self { state: standing, is_witness, founders, created_on: String::new(), is_declared_lost: false }
    }
}

/// How another region takes over the homes of a lost one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Failover {
    /// The other regions take over, in the home's order.
    #[default]
    Automatic,
    /// An operator selects the region.
    Manual,
}

impl Failover {
    /// The name that is shown.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Automatic => "automatic",
            Self::Manual => "manual",
        }
    }

    /// What happens to the homes of a lost region, for messages to callers.
    #[must_use]
    pub(crate) const fn outlook(self) -> &'static str {
        match self {
            Self::Automatic => "another region takes over some seconds after its home lease has expired",
            Self::Manual => {
                "if it is lost, an operator has to move its homes with `holdfast ctl home move`: failover is manual"
            }
        }
    }
}

/// All regions, by name.
pub type Regions = BTreeMap<RegionName, RegionEntry>;

/// A change of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionChange {
    /// Adds a region, or ends the draining of an existing one.
    Add {
        /// The nodes that create it.
        founders: BTreeSet<u64>,
        /// Whether it is a witness.
        is_witness: bool,
    },
    /// Records that the first node creates the region.
    Create {
        /// The data directory of that node. No other one can create the region afterwards.
        disk: String,
    },
    /// Moves its homes to other regions.
    Drain,
    /// Declares the region lost. Recorded only while it drains: a region that serves may return, and the mark would be
    /// outdated when it is removed later.
    DeclareLost,
    /// Removes the region for good.
    Remove {
        /// Its current nodes.
        nodes: BTreeSet<u64>,
    },
    /// Removes all other regions: the cluster was restored from a node of this one, which serves from now on.
    Survive,
}

/// Why a change is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RegionRefusal {
    /// The region does not exist.
    #[error("there is no region {0}: `holdfast ctl region` lists all regions")]
    Unknown(RegionName),
    /// The name belongs to a removed region.
    #[error("region {0} was removed, and its name cannot be reused: choose another")]
    NameUsed(RegionName),
    /// The region exists with other founders, or is no witness.
    #[error("region {name} already exists, created by {}", made_by(.founders))]
    AlreadyExists {
        /// Its name.
        name: RegionName,
        /// Its founders.
        founders: BTreeSet<u64>,
    },
    /// The number of founders is not allowed, or one has the node number 0.
    #[error("name 1 to {most} nodes that create region {0}, by node numbers that were never used", most = limits::MAX_FOUNDERS)]
    InvalidFounders(RegionName),
    /// A founder's node number is or was used in another region.
    #[error(
        "node {node_id} belongs or belonged to region {of}: give the nodes of a new region numbers that were never used"
    )]
    NodeIdUsed {
        /// The node.
        node_id: u64,
        /// That region.
        of: RegionName,
    },
    /// Another data directory created the region, even if it no longer exists.
    #[error("region {0} was already created: name addresses of its own nodes in --join")]
    AlreadyCreated(RegionName),
    /// The limit of regions is reached.
    #[error("there are {0} regions, including removed ones, which is the limit")]
    TooManyRegions(usize),
    /// No other region may act for its homes.
    #[error("no other region could act for the homes of region {0}: add one first")]
    NoOtherRegion(RegionName),
    /// The region does not drain yet.
    #[error("region {0} is not drained: run `holdfast ctl region drain {0}` first")]
    NotDraining(RegionName),
    /// Only two regions would be left, and neither has a majority without the other.
    #[error(
        "without region {0} the cluster would not survive the loss of another region: add a region or a witness first"
    )]
    TooFewRegions(RegionName),
}

fn made_by(founders: &BTreeSet<u64>) -> String {
    if founders.is_empty() {
        return "the region file of the cluster".to_owned();
    }
    format!("nodes {}", founders.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

/// The regions after a change, or `None` if nothing changes. `made` are the regions that the cluster was created with.
/// They are used until the first change.
///
/// # Errors
/// If the change is refused: the first reason that applies, in the order of [`RegionRefusal`].
pub(crate) fn change(
    known: &Regions,
    made: &Regions,
    name: &RegionName,
    change: &RegionChange,
) -> Result<Option<Regions>, RegionRefusal> {
    let known = if known.is_empty() { made } else { known };
    let region = known.get(name);
    if region.is_some_and(|region| region.state == RegionState::Removed) {
        return match change {
            RegionChange::Remove { .. } | RegionChange::DeclareLost => Ok(None),
            RegionChange::Add { .. } | RegionChange::Create { .. } | RegionChange::Drain | RegionChange::Survive => {
                Err(RegionRefusal::NameUsed(name.clone()))
            }
        };
    }
    let next = match (change, region) {
        (RegionChange::Survive, _) => return Ok(Some(with_one_survivor(known, made, name))),
        (RegionChange::Add { founders, is_witness }, Some(region)) => {
            let same = region.founders == *founders || founders.is_empty();
            if !same || (*is_witness && !region.is_witness) {
                return Err(RegionRefusal::AlreadyExists { name: name.clone(), founders: region.founders.clone() });
            }
            RegionEntry { state: RegionState::Active, is_declared_lost: false, ..region.clone() }
        }
        (RegionChange::Add { founders, is_witness }, None) => {
            check_new_region(known, name, founders)?;
            RegionEntry::new(RegionState::Active, *is_witness, founders.clone())
        }
        (RegionChange::Create { disk }, Some(region)) => {
            let is_first = region.created_on.is_empty() && !region.founders.is_empty();
            if !is_first && region.created_on != *disk {
                return Err(RegionRefusal::AlreadyCreated(name.clone()));
            }
            RegionEntry { created_on: disk.clone(), ..region.clone() }
        }
        (
            RegionChange::Create { .. } | RegionChange::Drain | RegionChange::DeclareLost | RegionChange::Remove { .. },
            None,
        ) => {
            return Err(RegionRefusal::Unknown(name.clone()));
        }
        (RegionChange::Drain, Some(region)) => {
            let acts =
                |(other, region): (&RegionName, &RegionEntry)| other != name && may_act(region) && is_created(region);
            if !region.is_witness && !known.iter().any(acts) {
                return Err(RegionRefusal::NoOtherRegion(name.clone()));
            }
            RegionEntry { state: RegionState::Draining, ..region.clone() }
        }
        (RegionChange::DeclareLost, Some(region)) => {
            RegionEntry { is_declared_lost: region.state == RegionState::Draining, ..region.clone() }
        }
        (RegionChange::Remove { nodes }, Some(region)) => match region.state {
            RegionState::Active => return Err(RegionRefusal::NotDraining(name.clone())),
            RegionState::Draining
                if known.values().filter(|region| region.state != RegionState::Removed).count() == 3 =>
            {
                return Err(RegionRefusal::TooFewRegions(name.clone()));
            }
            RegionState::Draining | RegionState::Removed => {
                let founders = region.founders.union(nodes).copied().collect();
                RegionEntry { state: RegionState::Removed, founders, ..region.clone() }
            }
        },
    };
    if region == Some(&next) {
        return Ok(None);
    }
    let mut after = known.clone();
    after.insert(name.clone(), next);
    Ok(Some(after))
}

/// The regions after a restore. `with_nodes` has those that the restored node knows as members, with their nodes.
fn with_one_survivor(known: &Regions, with_nodes: &Regions, survivor: &RegionName) -> Regions {
    let mut after = with_nodes.clone();
    after.extend(known.clone());
    for (name, region) in &mut after {
        if name == survivor {
            *region = RegionEntry {
                state: RegionState::Active,
                is_witness: false,
                is_declared_lost: false,
                ..region.clone()
            };
        } else {
            region.state = RegionState::Removed;
            region.founders.extend(with_nodes.get(name).into_iter().flat_map(|of| &of.founders));
        }
    }
    after
}

/// Whether a region may act for homes.
#[must_use]
pub(crate) fn may_act(region: &RegionEntry) -> bool {
    region.state == RegionState::Active && !region.is_witness
}

/// Whether the region exists: the cluster was created with it, or its first node has created it.
#[must_use]
pub(crate) fn is_created(region: &RegionEntry) -> bool {
    region.founders.is_empty() || !region.created_on.is_empty()
}

fn check_new_region(known: &Regions, name: &RegionName, founders: &BTreeSet<u64>) -> Result<(), RegionRefusal> {
    if founders.is_empty() || founders.len() > limits::MAX_FOUNDERS || founders.contains(&0) {
        return Err(RegionRefusal::InvalidFounders(name.clone()));
    }
    for (of, region) in known {
        if let Some(node_id) = region.founders.intersection(founders).next() {
            return Err(RegionRefusal::NodeIdUsed { node_id: *node_id, of: of.clone() });
        }
    }
    match known.len() >= limits::MAX_HOME_REGIONS {
        true => Err(RegionRefusal::TooManyRegions(known.len())),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(name: &str) -> RegionName {
        RegionName::parse(name).unwrap()
    }

    fn registered(standing: RegionState, is_witness: bool, founders: &[u64]) -> RegionEntry {
        RegionEntry::new(standing, is_witness, founders.iter().copied().collect())
    }

    /// Two regions and a witness.
    fn made() -> Regions {
        let made = [("eu", false), ("us", false), ("w", true)];
        made.map(|(name, is_witness)| (region(name), registered(RegionState::Active, is_witness, &[]))).into()
    }

    fn add(founders: &[u64]) -> RegionChange {
        RegionChange::Add { founders: founders.iter().copied().collect(), is_witness: false }
    }

    fn remove(nodes: &[u64]) -> RegionChange {
        RegionChange::Remove { nodes: nodes.iter().copied().collect() }
    }

    /// Applies changes to the regions that the cluster was created with. Returns the region of the last change, or why
    /// it was refused.
    fn after(changes: &[(&str, RegionChange)]) -> (Regions, Result<Option<RegionEntry>, RegionRefusal>) {
        let (mut known, mut last) = (Regions::new(), Ok(None));
        for (name, one) in changes {
            last = change(&known, &made(), &region(name), one).map(|next| {
                let changed = next.is_some();
                known = next.unwrap_or_else(|| known.clone());
                known.get(&region(name)).filter(|_| changed).cloned()
            });
        }
        (known, last)
    }

    #[test]
    fn regions_are_added_drained_and_removed() {
        use RegionState::{Active, Draining, Removed};
        let ap = |standing| Ok(Some(registered(standing, false, &[7, 8])));
        let (known, added) = after(&[("ap", add(&[7, 8]))]);
        assert_eq!((added, known.len()), (ap(Active), 4), "the first change also stores the initial regions");
        let come = ("ap", add(&[7, 8]));
        assert_eq!(after(&[come.clone(), come.clone()]).1, Ok(None), "sent twice");
        let drain = ("ap", RegionChange::Drain);
        assert_eq!(after(&[come.clone(), drain.clone()]).1, ap(Draining));
        assert_eq!(after(&[come.clone(), drain.clone(), ("ap", add(&[]))]).1, ap(Active), "the draining is cancelled");
        let go = ("ap", remove(&[]));
        assert_eq!(after(&[come.clone(), drain.clone(), go.clone()]).1, ap(Removed));
        assert_eq!(after(&[come.clone(), drain.clone(), go.clone(), go.clone()]).1, Ok(None));
        assert_eq!(after(&[come.clone(), drain, go, come]).1, Err(RegionRefusal::NameUsed(region("ap"))));
        assert_eq!(after(&[("w", RegionChange::Drain)]).1, Ok(Some(registered(Draining, true, &[]))));
    }

    /// A loss that was declared before the region returned or served again does not cover what it has not replicated
    /// now.
    #[test]
    fn only_a_draining_region_is_declared_lost() {
        let given_up = |changes: &[(&str, RegionChange)]| {
            let (known, _) = after(changes);
            known.get(&region("eu")).is_some_and(|region| region.is_declared_lost)
        };
        let [drain, give_up, serve] =
            [RegionChange::Drain, RegionChange::DeclareLost, add(&[])].map(|change| ("eu", change));
        assert!(given_up(&[drain.clone(), give_up.clone()]));
        assert!(given_up(&[drain.clone(), give_up.clone(), drain.clone()]), "sent twice");
        assert!(!given_up(&[give_up.clone(), drain.clone()]));
        assert!(!given_up(&[drain.clone(), give_up, serve, drain]));
    }

    /// A region file may still name these nodes, and other nodes may identify them by number.
    #[test]
    fn the_numbers_of_a_removed_regions_nodes_are_not_used_again() {
        let gone = [("ap", add(&[7])), ("eu", RegionChange::Drain), ("eu", remove(&[1, 2]))];
        let then = |founders| after(&[&gone[..], &[("sa", add(founders))]].concat()).1;
        assert_eq!(then(&[8, 2]), Err(RegionRefusal::NodeIdUsed { node_id: 2, of: region("eu") }));
        assert_eq!(then(&[8, 9]), Ok(Some(registered(RegionState::Active, false, &[8, 9]))));
    }

    /// Nodes of a region are replaced over the years, and one that lost its data directory may be started with its
    /// original settings.
    #[test]
    fn a_region_is_created_only_once() {
        let come = ("ap", add(&[7, 8]));
        let found = |disk: &str| ("ap", RegionChange::Create { disk: disk.to_owned() });
        let made = RegionEntry { created_on: "a".to_owned(), ..registered(RegionState::Active, false, &[7, 8]) };
        assert_eq!(after(&[come.clone(), found("a")]).1, Ok(Some(made)));
        assert_eq!(after(&[come.clone(), found("a"), found("a")]).1, Ok(None), "the node has restarted in between");
        assert_eq!(after(&[come, found("a"), found("b")]).1, Err(RegionRefusal::AlreadyCreated(region("ap"))));
        assert_eq!(
            after(&[("eu", RegionChange::Create { disk: "a".to_owned() })]).1,
            Err(RegionRefusal::AlreadyCreated(region("eu")))
        );
    }

    #[test]
    fn refused_changes_have_a_reason() {
        let [eu, us, ap] = ["eu", "us", "ap"].map(region);
        let witness = RegionChange::Add { founders: BTreeSet::new(), is_witness: true };
        let cases = [
            (vec![("ap", RegionChange::Drain)], RegionRefusal::Unknown(ap.clone())),
            (vec![("ap", remove(&[]))], RegionRefusal::Unknown(ap.clone())),
            (vec![("ap", RegionChange::DeclareLost)], RegionRefusal::Unknown(ap.clone())),
            (vec![("eu", add(&[7]))], RegionRefusal::AlreadyExists { name: eu.clone(), founders: BTreeSet::new() }),
            (vec![("eu", witness)], RegionRefusal::AlreadyExists { name: eu.clone(), founders: BTreeSet::new() }),
            (vec![("ap", add(&[]))], RegionRefusal::InvalidFounders(ap.clone())),
            (vec![("ap", add(&[0]))], RegionRefusal::InvalidFounders(ap.clone())),
            (vec![("ap", add(&[7])), ("sa", add(&[8, 7]))], RegionRefusal::NodeIdUsed { node_id: 7, of: ap }),
            (vec![("eu", RegionChange::Drain), ("us", RegionChange::Drain)], RegionRefusal::NoOtherRegion(us.clone())),
            (
                vec![("ap", add(&[7])), ("eu", RegionChange::Drain), ("us", RegionChange::Drain)],
                RegionRefusal::NoOtherRegion(us.clone()),
            ),
            (vec![("us", RegionChange::Drain), ("us", remove(&[]))], RegionRefusal::TooFewRegions(us)),
            (vec![("eu", remove(&[]))], RegionRefusal::NotDraining(eu)),
        ];
        for (changes, expected) in cases {
            assert_eq!(after(&changes).1, Err(expected), "{changes:?}");
        }
        let names: Vec<String> = (0..limits::MAX_HOME_REGIONS).map(|number| format!("r{number}")).collect();
        let many = (100..).zip(&names).map(|(node, name)| (name.as_str(), add(&[node]))).collect::<Vec<_>>();
        assert_eq!(after(&many).1, Err(RegionRefusal::TooManyRegions(limits::MAX_HOME_REGIONS)));
    }
}
