//! A case of a process that registers on two links. The metaserver has fake servers around it.

use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::message::ToMeta;
use tandem_protocol::types::ServerId;

use super::ensure;

pub fn reply_is_lost() -> Result<(), String> {
    let mut cluster = MetaHarness::empty(settings(2, 1, 2));
    let mut register = || {
        let registration = cluster.registration(ServerId(1), 1);
        cluster.start_reporting(ServerId(1), 1, 0, ToMeta::Register(registration));
        cluster.member(1)
    };
    let (first, second) = (register(), register());
    ensure(first == second, "gives one process two incarnations")
}
