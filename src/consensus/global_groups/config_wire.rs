//! Converts replies on cluster configuration to and from the node-to-node protocol.

use crate::base::peer_proto::v1::control_reply::Reply as Wire;
use crate::base::peer_proto::v1::{ControlReply, Empty, Full};
use crate::rules::cluster_config::ConfigReply;

/// Encodes a reply for another node.
pub(crate) fn encode_reply(reply: ConfigReply) -> ControlReply {
    let reply = match reply {
        ConfigReply::OtherRevision { current } => Wire::OtherRevision(current),
        ConfigReply::Policies { revision } => Wire::Revision(revision),
        ConfigReply::LimitReached { what, most } => {
            Wire::Full(Full { what, most: u64::try_from(most).unwrap_or(u64::MAX) })
        }
        ConfigReply::TenantExists => Wire::TenantExists(Empty {}),
        ConfigReply::TenantUnknown => Wire::TenantUnknown(Empty {}),
        ConfigReply::Tenant => Wire::Tenant(Empty {}),
        ConfigReply::Done => Wire::Region(Empty {}),
        ConfigReply::Refused { why } => Wire::RegionRefused(why),
        ConfigReply::Noted => Wire::Noted(Empty {}),
    };
    ControlReply { reply: Some(reply) }
}

/// Decodes a reply. `None` if this version does not know its kind.
pub(crate) fn decode_reply(reply: ControlReply) -> Option<ConfigReply> {
    Some(match reply.reply? {
        Wire::OtherRevision(current) => ConfigReply::OtherRevision { current },
        Wire::Revision(revision) => ConfigReply::Policies { revision },
        Wire::Full(Full { what, most }) => {
            ConfigReply::LimitReached { what, most: usize::try_from(most).unwrap_or(usize::MAX) }
        }
        Wire::TenantExists(Empty {}) => ConfigReply::TenantExists,
        Wire::TenantUnknown(Empty {}) => ConfigReply::TenantUnknown,
        Wire::Tenant(Empty {}) => ConfigReply::Tenant,
        Wire::Region(Empty {}) => ConfigReply::Done,
        Wire::RegionRefused(why) => ConfigReply::Refused { why },
        Wire::Noted(Empty {}) => ConfigReply::Noted,
    })
}
