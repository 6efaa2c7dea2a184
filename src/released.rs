//! The released paths and names of the types in the signatures of `client` and `config`.
//!
//! Each module re-exports its current counterpart. An explicit re-export overrides the glob with an
//! old name or a frozen type. `tests/released.rs` checks the result.

pub mod identity {
    pub use tandem_protocol::identity::IdentityRole as PartyRole;
    pub use tandem_protocol::identity::*;
}

pub mod protocol {
    pub use tandem_protocol::*;
    pub use tandem_replication::{replica, worker};
    pub use tandem_session::{blocking, coordinator, cut, pipeline, watch};

    pub mod limits {
        pub use tandem_protocol::limits::*;
        pub use tandem_protocol::wire::compat::released_api::Limits;
    }

    pub mod message {
        pub use tandem_protocol::message::*;
        pub use tandem_protocol::message::{
            CertificateValidity as CredentialFacts, CurrentValue as Present,
            ElasticAction as Choice, ElasticDecision as Decision, KeyTtls as Lifetimes,
            MetaserverSpace as OwnSpace, ProcessExit as Ending, ReplicaShortage as Shortage,
            ScalingReason as Pressure, ShortageAction as Next, StaleReplica as OldCopy,
        };
        pub use tandem_protocol::wire::compat::released::{
            Answer, MetaAnswer, MetaRefusal, MetaRequest, Operation, ReadLevel, Refusal, Request,
        };
        pub use tandem_protocol::wire::compat::released_api::Updated;
        pub use tandem_protocol::wire::compat::{EARLY_BY_RULE, KEYS_ALONE};
    }

    pub mod meta {
        pub use tandem_metaserver::*;
        pub use tandem_protocol::settings::{ElasticSettings as Elastic, Scaling};
        pub use tandem_protocol::status::{ServerState, ServerStatus, SetStatus, Status};

        pub mod durable {
            pub use tandem_protocol::records::*;
            pub use tandem_protocol::records::{LostOps as Gone, RecoveryStep as Step};
        }
    }

    pub mod placement {
        pub use tandem_protocol::placement::Partitioner as Spread;
        pub use tandem_protocol::placement::*;
    }

    pub mod session {
        #[cfg(feature = "net")]
        pub use tandem_client::{NotDone, Unknown};
        pub use tandem_session::session::*;
    }

    pub mod space {
        pub use tandem_protocol::space::*;
        pub use tandem_protocol::space::{
            SpaceLevel as Level, SpaceThresholds as Thresholds, SpaceUsage as Space,
        };
    }

    pub mod types {
        pub use tandem_protocol::types::TransactionChange as Part;
        pub use tandem_protocol::types::*;
    }

    pub mod view {
        pub use tandem_protocol::view::ViewUpdate as Update;
        pub use tandem_protocol::view::*;
    }
}

pub mod wire {
    pub use tandem_protocol::wire::compat::{
        answer_pieces, decode_answer, decode_request, encode_answer, encode_request,
        is_large_answer, is_large_request, request_pieces,
    };
    pub use tandem_protocol::wire::*;
}
