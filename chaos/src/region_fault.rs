//! Faults of whole regions and their nodes, and which of them this machine can inject.

use clap::ValueEnum as _;

use crate::machine_faults::{self, Requirement};
use crate::netns;

/// A fault. The aliases are the names of version 0.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum RegionFault {
    /// The leader of a partition is killed, and started again.
    #[value(alias = "LeaderDies")]
    KillLeader,
    /// The leader of a partition is paused, and continues as if it still led.
    #[value(alias = "LeaderStandsStill")]
    PauseLeader,
    /// A node is cut off from all others.
    #[value(alias = "NodeIsCutOff")]
    IsolateNode,
    /// Every node of a region is killed.
    #[value(alias = "RegionDies")]
    KillRegion,
    /// Every node of a region is paused, and continues.
    #[value(alias = "RegionStandsStill")]
    PauseRegion,
    /// A region is cut off from the others, in both directions.
    #[value(alias = "RegionIsCutOff")]
    IsolateRegion,
    /// A region can send to the others, but not receive.
    #[value(alias = "RegionIsDeaf")]
    DropInbound,
    /// A region can receive from the others, but not send.
    #[value(alias = "RegionIsMute")]
    DropOutbound,
    /// Two regions are cut off from each other. Both reach the third.
    #[value(alias = "TwoRegionsApart")]
    Bridge,
    /// Each node reaches a majority of all nodes, and no two of them reach the same one.
    #[value(alias = "RingOfMajorities")]
    MajoritiesRing,
    /// A region is cut off and reconnected repeatedly.
    #[value(alias = "LinkFlaps")]
    FlappingLink,
    /// The links of a region have a low bandwidth that changes.
    #[value(alias = "LinesAreSlow")]
    LowBandwidth,
    /// Some packets that a region sends are lost.
    #[value(alias = "PacketsAreLost")]
    PacketLoss,
    /// A home is moved to another region, and back.
    #[value(alias = "HomeMoves")]
    Switchover,
    /// A home is moved to another region, and the region that hands it over is killed meanwhile.
    #[value(alias = "RegionDiesMoving")]
    KillDuringSwitchover,
    /// A region is killed, and then the one that took over from it.
    #[value(alias = "SuccessorDies")]
    KillSuccessor,
    /// A region is killed under manual failover, and an operator selects its successor.
    #[value(alias = "OperatorTakesOver")]
    ManualFailover,
    /// A region is killed while its home is `global`: each response is replicated before it is sent.
    #[value(alias = "GlobalRegionDies")]
    KillGlobalRegion,
    /// A region is killed, an operator declares it lost, and it returns.
    #[value(alias = "RegionIsGivenUp")]
    DeclareLost,
    /// The nodes of a region are restarted one after the other.
    RollingRestart,
    /// Every node of every region is killed.
    #[value(alias = "AllDie")]
    KillAll,
    /// Each sync of a node takes long.
    #[value(alias = "DiskIsSlow")]
    SlowDisk,
    /// Each sync of a node takes so long that it gives up its groups, and falls behind.
    SlowMember,
    /// A node is started again with empty caches, and each read of its disk takes long.
    SlowReads,
    /// Each sync of a node fails. The node exits, and is started again.
    #[value(alias = "DiskFails")]
    FsyncError,
    /// A node has less free disk space than it has to leave.
    #[value(alias = "DiskIsFull")]
    FullDisk,
    /// A file of a stopped node gets a flipped bit or is truncated. Later a new node replaces the node.
    #[value(alias = "FileIsDamaged")]
    CorruptFile,
    /// A node loses its disk, and a new node replaces it.
    #[value(alias = "NodeIsReplaced")]
    ReplaceNode,
    /// A node is started with a wrong wall clock, and later with the right one.
    #[value(alias = "ClockIsWrong")]
    ClockSkew,
    /// A node's wall clock runs ahead, faster and faster, and jumps back.
    #[value(alias = "ClockDrifts")]
    ClockDrift,
}

impl RegionFault {
    /// Whether the fault can be injected while regions are still recovering from the previous one.
    pub fn can_hit_recovering_regions(self) -> bool {
        match self {
            Self::KillLeader
            | Self::PauseLeader
            | Self::IsolateNode
            | Self::KillRegion
            | Self::PauseRegion
            | Self::IsolateRegion
            | Self::DropInbound
            | Self::DropOutbound
            | Self::Bridge
            | Self::MajoritiesRing
            | Self::FlappingLink
            | Self::LowBandwidth
            | Self::PacketLoss
            | Self::KillAll => true,
            Self::Switchover
            | Self::KillDuringSwitchover
            | Self::KillSuccessor
            | Self::ManualFailover
            | Self::KillGlobalRegion
            | Self::DeclareLost
            | Self::RollingRestart
            | Self::SlowDisk
            | Self::SlowMember
            | Self::SlowReads
            | Self::FsyncError
            | Self::FullDisk
            | Self::CorruptFile
            | Self::ReplaceNode
            | Self::ClockSkew
            | Self::ClockDrift => false,
        }
    }

    /// All faults that this machine can inject into regions of `nodes` nodes each.
    ///
    /// # Errors
    /// If something is missing and `CI` is `true`.
    pub fn possible(nodes: usize) -> anyhow::Result<Vec<Self>> {
        let (cuts, traces) = (netns::available()?, machine_faults::available(&[Requirement::Strace])?);
        let fakes = machine_faults::available(&[Requirement::Faketime])?;
        let is_possible = |fault: &Self| match fault {
            Self::IsolateNode
            | Self::IsolateRegion
            | Self::DropInbound
            | Self::DropOutbound
            | Self::Bridge
            | Self::FlappingLink
            | Self::LowBandwidth
            | Self::PacketLoss => cuts,
            // In a ring of three nodes all are neighbours: nothing would be cut.
            Self::MajoritiesRing => cuts && nodes > 1,
            Self::SlowDisk | Self::SlowMember | Self::SlowReads | Self::FsyncError => traces,
            Self::ClockSkew | Self::ClockDrift => fakes,
            Self::KillLeader
            | Self::PauseLeader
            | Self::KillRegion
            | Self::PauseRegion
            | Self::Switchover
            | Self::KillDuringSwitchover
            | Self::KillSuccessor
            | Self::ManualFailover
            | Self::KillGlobalRegion
            | Self::DeclareLost
            | Self::RollingRestart
            | Self::KillAll
            | Self::FullDisk => true,
            // A region of fewer nodes loses its majority with one of them.
            Self::CorruptFile | Self::ReplaceNode => nodes >= 3,
        };
        Ok(Self::value_variants().iter().copied().filter(is_possible).collect())
    }
}
