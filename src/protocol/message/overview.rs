//! The reply to `ClusterRequest::Overview`: everything that `status` shows, from one state of the
//! metaserver.
//!
//! On the wire it is a list of sections, each a tag and a length-prefixed postcard value. A reader
//! skips unknown tags, and a section that an older metaserver does not send keeps its default.
//! A section that does not decode is listed in `Overview::unknown`.
//!
//! To add a section (it needs no feature bit):
//!
//! 1. Add a line with an unused tag to `sections!` below. The type implements `Default`; use an
//!    `Option` if "not reported" must differ from "empty".
//! 2. Fill it in `StatusReporter::overview` (`metaserver/status.rs`), or in
//!    `MetaStatusSources::add_to` (`server/meta/clients.rs`) if the state machine does not know it.
//! 3. Show it in `src/cli/status/table.rs` and `src/server/status/json.rs`.
//! 4. Add a sample with only that section (`wire/tests/samples/overview.rs`), and list the tag in
//!    `docs/internals/formats.md`.
//!
//! A released section never changes its tag or its type: more data goes into a new section.

use std::fmt;

use bytes::Bytes;
use serde::de::{SeqAccess, Visitor};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    CausesReport, CertificateValidity, CredentialsReport, ElasticReport, LostWrites,
    MajorityStatus, MetaserverSpace, MetaserverStatus, ProcessExit, ProcessLocation,
    ReplicaShortage, SetLoss, TransactionReport,
};
use super::{ClusterDetails, FormatStatus, KeySetLoad, ServerDetails, SettingsStatus};
use crate::encoding::EncodingError;
use crate::space::{DataSize, SpaceUsage};
use crate::status::Status;
use crate::time::Span;
use crate::types::{KeySet, ServerId};

/// Defines `Overview` and its codec from lines of `tag "name in UNKNOWN" field: Type`.
macro_rules! sections {
    ($($(#[$doc:meta])* $tag:literal $name:literal $field:ident: $type:ty,)*) => {
        /// Everything that `status` shows.
        #[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
        pub struct Overview {
            $($(#[$doc])* pub $field: $type,)*
            /// The sections that are empty only because the reader could not get them.
            pub unknown: Vec<UnknownSection>,
        }

        impl Overview {
            /// Omits sections that have their default, so a new section changes no golden bytes.
            fn encode(&self) -> Result<Vec<(u16, Bytes)>, EncodingError> {
                let mut sections = Vec::new();
                $(if self.$field != <$type>::default() {
                    sections.push(($tag, postcard::to_vec(&self.$field)?.into()));
                })*
                // An empty body never decodes, so an unknown section stays unknown for the reader.
                for part in &self.unknown {
                    $(sections.extend((part.name == $name).then_some(($tag, Bytes::new())));)*
                }
                Ok(sections)
            }

            #[deny(unreachable_patterns, reason = "two sections have the same tag")]
            fn decode(&mut self, tag: u16, body: &[u8]) {
                match tag {
                    $($tag => match postcard::take_from_bytes(body) {
                        Ok((value, [])) => self.$field = value,
                        _ => self.note_malformed($name),
                    },)*
                    _ => {}
                }
            }
        }
    };
}

sections! {
    1 "status" status: Status,
    /// Key sets that have lost data.
    2 "losses" losses: Vec<SetLoss>,
    3 "lost_early_writes" lost_writes: Vec<LostWrites>,
    /// Missing replicas, and the next action for each.
    4 "shortages" shortages: Vec<ReplicaShortage>,
    /// The usage of the servers that measure it.
    5 "space" spaces: Vec<(ServerId, SpaceUsage)>,
    /// The metaserver's own disk.
    6 "metaserver" metaserver_space: Option<MetaserverSpace>,
    7 "certificates" certificates: Option<CredentialsReport>,
    /// Servers that the metaserver started and that have not restarted.
    8 "ended_processes" process_exits: Vec<ProcessExit>,
    /// How long each server may be silent before it is suspected.
    9 "failure_timeouts" failure_timeouts: Vec<(ServerId, Span)>,
    /// Loads, spares, and the metaserver's automatic decisions.
    10 "load" elastic: ElasticReport,
    20 "settings" settings: Option<SettingsStatus>,
    /// The active metaserver and the standbys; empty if the state is in a file.
    14 "metaservers" metaservers: Vec<MetaserverStatus>,
    /// The sizes of the key sets, where they are known, in the order of the key sets.
    17 "sizes" sizes: Vec<(KeySet, DataSize)>,
    /// The sum over the connected servers that report it.
    40 "transactions" transactions: Option<TransactionReport>,
    28 "planned_work" causes: Option<CausesReport>,
    35 "format" format: Option<FormatStatus>,
    45 "server_details" server_details: Vec<ServerDetails>,
    46 "cluster_details" cluster_details: Option<ClusterDetails>,
    /// The key sets with the most requests per second, in descending order.
    47 "hottest" hottest: Vec<(KeySet, KeySetLoad)>,
    /// The key sets that are not open for a moment, as in a handover, in ascending order. Their
    /// requests wait, so these key sets count as available.
    48 "paused_sets" paused_sets: Vec<KeySet>,
    /// `None` unless `store = "majority"`.
    49 "majority" majority: Option<MajorityStatus>,
    /// The hosts that the servers have reported to this metaserver.
    50 "server_hosts" server_hosts: Vec<(ServerId, String)>,
    /// The host and zone of each metaserver, by ID.
    51 "metaserver_locations" metaserver_locations: Vec<(u16, ProcessLocation)>,
    /// The certificates of the reachable standbys that commit by majority, by ID.
    52 "standby_certificates" standby_certificates: Vec<(u16, CertificateValidity)>,
    /// The sum over the connected servers, since each has started.
    53 "evicted_keys" evicted_keys: u64,
    /// One entry for each user of each Redis sidecar.
    54 "sidecars" sidecars: Vec<super::SidecarStatus>,
    /// The wall clocks of the connected servers that report theirs, and of the active metaserver.
    56 "clock_skews" clock_skews: Vec<super::ClockSkew>,
    /// The scrubs, repairs and damage of the connected servers.
    55 "integrity" integrity: Vec<(ServerId, super::IntegrityReport)>,
    /// The key sets whose repair or move cannot proceed.
    60 "obstacles" obstacles: Vec<super::BlockedKeySets>,
    61 "deployment" deployment: super::Deployment,
    /// The servers that are up, and that sidecars cannot reach.
    62 "unreachable_servers" unreachable_servers: Vec<super::UnreachableServer>,
    63 "channel_mismatches" channel_mismatches: Vec<super::ChannelMismatch>,
    /// Sorted by name.
    64 "namespaces" namespaces: Vec<super::NamespaceStatus>,
    65 "slow_disks" slow_disks: Vec<super::SlowDisk>,
}

/// A section that the reader could not get.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct UnknownSection {
    pub name: &'static str,
    pub reason: String,
    /// False for the parts that an older metaserver with a full disk always refuses: `status` has
    /// to work in that state, and reports it.
    pub is_error: bool,
}

impl Overview {
    fn note_malformed(&mut self, name: &'static str) {
        // Repeated sections must not grow the list.
        if self.unknown.iter().all(|it| it.name != name) {
            let reason = "this section of the metaserver's reply is malformed".to_owned();
            self.unknown.push(UnknownSection { name, reason, is_error: true });
        }
    }
}

impl Serialize for Overview {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.encode().map_err(S::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Overview {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Overview, D::Error> {
        deserializer.deserialize_seq(StatusSectionDecoder)
    }
}

/// Decodes one section at a time, so that skipped sections take no memory.
struct StatusSectionDecoder;

impl<'de> Visitor<'de> for StatusSectionDecoder {
    type Value = Overview;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of tagged sections")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sections: A) -> Result<Overview, A::Error> {
        let mut overview = Overview::default();
        while let Some((tag, body)) = sections.next_element::<(u16, &[u8])>()? {
            overview.decode(tag, body);
        }
        Ok(overview)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reader skips unknown sections, and never takes a malformed one for an empty one.
    //! Method: lists of sections as a newer or a faulty metaserver would send them.

    use super::*;

    fn sample() -> Overview {
        Overview {
            failure_timeouts: vec![(ServerId(1), Span::from_millis(250))],
            ..Overview::default()
        }
    }

    fn read_with(extra: &[(u16, &'static [u8])]) -> Overview {
        let mut sections: Vec<_> = extra.iter().map(|&(tag, it)| (tag, Bytes::from(it))).collect();
        sections.extend(sample().encode().expect("it encodes"));
        postcard::from_bytes(&postcard::to_vec(&sections).expect("it encodes")).expect("a list")
    }

    #[test]
    fn unknown_sections_are_skipped() {
        assert_eq!(read_with(&[(60_000, b"from a later version"), (60_001, b"")]), sample());
    }

    #[test]
    fn a_malformed_section_is_reported_once_and_the_others_are_read() {
        for body in [&b""[..], b"\x05", b"\x00trailing"] {
            let overview = read_with(&[(2, body), (2, body)]);
            let unknown: Vec<_> =
                overview.unknown.iter().map(|it| (it.name, it.is_error)).collect();
            assert_eq!(unknown, [("losses", true)]);
            assert_eq!(overview.failure_timeouts, sample().failure_timeouts);
        }
    }
}
