//! Goal: a typed message that is downgraded and upgraded again keeps its meaning, and the
//! downgraded form is the one that version 0.1.1 uses.
//! Method: every sample, and thousands of mutations of each that still decode.

use super::round_trips::damaged;
use super::samples::commands;
use super::*;
use crate::database::SHARED_FUNCTIONS_KEY;
use crate::message::{
    AckLevel, Action, ClusterRequest, ElasticRequest, Expect, FEATURE_COMMANDS, FEATURE_KEY_RULES,
    KeyUpdate, Membership, Only, ReadConsistency, Refusal, SizeLimits, TRANSACTION_KEYS_MAX,
    Update,
};
use crate::row::{ScannedKey, ValueKind};
use crate::time::Span;
use crate::types::{Epoch, KeySet, Op, Record};
use crate::wire::compat::released::{Answer, Operation};
use crate::wire::compat::*;

const LEGACY: u64 = FEATURES & !FEATURE_COMMANDS;

/// Returns the sample and its mutations.
fn mutations(sample: Message) -> impl Iterator<Item = Message> {
    let frame = sample.frame(0);
    let mutate = move |seed| {
        let body = damaged(&mut Rng(seed), &frame.body);
        Message::decode(&FrameBuf { body, ..frame.clone() }).ok()
    };
    std::iter::once(sample).chain((1..2_000).filter_map(mutate))
}

/// Applies the roundings of the old encoding, none of which changes a server's behavior.
fn rounded(mut request: Request) -> Request {
    if let ReadConsistency::Follower { staleness_max, .. } = &mut request.consistency {
        *staleness_max = Span::from_millis(staleness_max.as_millis());
        request.origin = None;
    }
    if let Command::Scan { bytes_max, keys_only, .. } = &mut request.command {
        *bytes_max = if *keys_only { u32::MAX } else { (*bytes_max).min(KEYS_ALONE - 1) };
    }
    request
}

#[test]
fn valid_requests_survive_the_old_encoding() {
    let limits = SizeLimits { key_bytes_max: 1_024, value_bytes_max: 1 << 20 };
    for (name, sample) in commands::requests() {
        let mut checked = 0;
        for message in mutations(Message::Command(sample)) {
            let Message::Command(request) = message else { unreachable!("the kind is unchanged") };
            if request.command.uses_system_rows() {
                let old = downgrade_request(&request);
                assert_eq!(old, Err(Refusal::Unsupported), "{name}");
            } else if request.validate(limits).is_ok() {
                let old = downgrade_request(&request).expect(name);
                assert_eq!(upgrade_request(old), Ok(rounded(request)), "{name}");
                checked += 1;
            }
        }
        assert!(checked > 20, "only {checked} mutations of {name} are valid");
    }
}

#[test]
fn replies_survive_the_old_encoding() {
    let requests = commands::requests();
    let commands = requests.iter().map(|it| &it.1.command);
    let commands: Vec<_> =
        commands.filter(|it| !matches!(it, Command::Scan { keys_only: true, .. })).collect();
    for (name, sample) in commands::replies() {
        for message in mutations(Message::Reply(sample)) {
            let Message::Reply(mut reply) = message else { unreachable!("the kind is unchanged") };
            if reply.collection_kind().is_some() {
                let refused = downgrade_reply(Reply::Refused(Refusal::Unsupported));
                assert_eq!(downgrade_reply(reply), refused, "{name}");
                continue;
            }
            if let Reply::Page { records, keys_only, .. } = &mut reply {
                *keys_only = false;
                records.iter_mut().for_each(|it| it.kind = ValueKind::String);
            }
            reply = reply_without_continued_ops(&reply).unwrap_or(reply);
            if let Reply::Events { events, .. } = &mut reply {
                events.iter_mut().for_each(|it| it.kind = ValueKind::String);
                // A deleted key has no TTL.
                events.iter_mut().filter(|it| it.value.is_none()).for_each(|it| it.ttl_ms = None);
                events.iter_mut().for_each(|it| it.lease = None);
            }
            if let Reply::FoundWithTtl { lease, .. } | Reply::Stat { lease, .. } = &mut reply {
                // Older clients do not know leases.
                *lease = None;
            }
            let expected = match reply.clone() {
                Reply::Refused(refusal) => Reply::Refused(merged(refusal)),
                reply => reply,
            };
            let fits_all =
                matches!(reply, Reply::Refused(_) | Reply::Forgotten { .. } | Reply::Moved { .. });
            let (id, ack_level) = split_answer_id(answer_id(7, &reply, LEGACY));
            assert_eq!((id, answer_id(7, &reply, LEGACY & !FEATURE_KEY_RULES)), (7, 7));
            for command in commands.iter().filter(|it| fits_all || it.accepts(&reply)) {
                let upgraded =
                    upgrade_answer(downgrade_reply(reply.clone()), Some(command), ack_level);
                assert_eq!(upgraded, expected, "{name} for {command:?}");
            }
        }
    }
}

/// The refusals that share an old encoding with another.
fn merged(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::CertificateRevoked | Refusal::KeyTooLarge { bytes_max: 0 } => {
            Refusal::PermissionDenied
        }
        Refusal::TransactionTooLarge { bytes_max } => merged(Refusal::ValueTooLarge { bytes_max }),
        Refusal::ValueTooLarge { bytes_max: 0 } => Refusal::QuotaExceeded,
        Refusal::TooManyTtls { bytes_max: 0 } => Refusal::PreviousWriteUnreplicated,
        Refusal::FormatNotFinalized | Refusal::ReservedKey => Refusal::Unsupported,
        Refusal::Damaged { .. } => Refusal::Lost,
        Refusal::TooManySteps { .. } => Refusal::Malformed,
        Refusal::WrongKind { .. } => Refusal::Unsupported,
        Refusal::TooManyLeases { bytes_max } => merged(Refusal::TooManyTtls { bytes_max }),
        refusal => refusal,
    }
}

#[test]
fn the_old_encoding_is_that_of_the_second_release() {
    let (key, set) = (|| Bytes::from("k"), KeySet(1));
    let old = |command| {
        let request = downgrade_request(&Request::new(command)).expect("it is supported");
        (request.operation, request.expiry_ms)
    };
    let append = Update { only: Only::Present, action: Action::Append };
    let expect = Expect::Value("\x02\x02".into());
    let cas = Operation::Cas { key: key(), expect, value: Some("v".into()) };
    assert_eq!(old(Command::update(key(), append, "v".into())), (cas, Some(1)));
    assert_eq!(old(Command::GetWithTtl { key: key() }), (Operation::Get { key: key() }, Some(2)));
    assert_eq!(old(Command::Stat { key: key() }), (Operation::Get { key: key() }, Some(3)));
    let updates = vec![KeyUpdate::check(key(), Only::Absent)];
    let value = Some("\x01\x01k\x01\x06\0".into());
    let cas = Operation::Cas { key: key(), expect: Expect::Absent, value };
    assert_eq!(old(Command::Transaction { updates }), (cas, Some(4)));
    let position = Position { epoch: Epoch(2), op: Op(3), ..Position::default() };
    let (after, items_max) = (Some("\0\x02\x03".into()), u32::MAX);
    let scan = Operation::Scan { set, prefix: key(), after, items_max, bytes_max: 9 };
    let watch = Command::Watch { set, prefix: key(), after: Some(position), bytes_max: 9 };
    assert_eq!(old(watch), (scan, Some(5)));

    let revision = position.revision();
    let (key, value) = ("\x07\0\0\0\0\0\0\0".into(), "\x05\0\0\0\0\0\0\0".into());
    let page =
        Answer::Page { position, records: vec![Record { key, value, revision }], more: false };
    assert_eq!(
        downgrade_reply(Reply::Stat {
            position,
            revision,
            length: 5,
            ttl_ms: Some(7),
            lease: None,
            kind: ValueKind::String
        }),
        page
    );
}

#[test]
fn a_transaction_with_too_many_keys_does_not_decode() {
    for (count, decodes) in [(TRANSACTION_KEYS_MAX, true), (TRANSACTION_KEYS_MAX + 1, false)] {
        let updates = vec![KeyUpdate::check("k".into(), Only::Always); count];
        let request = Request::new(Command::Transaction { updates });
        let frame = Message::Command(request.clone()).frame(1);
        assert_eq!(decode_command(&frame).is_ok(), decodes);
        let old = downgrade_request(&request).expect("it is supported");
        assert_eq!(upgrade_request(old).err(), (!decodes).then_some(Refusal::Malformed));
    }
}

#[test]
fn a_malformed_page_is_not_accepted() {
    let (key, position, revision) = (Bytes::from("odd"), Position::default(), Revision::default());
    let records = vec![Record { key: key.clone(), value: key.clone(), revision }];
    let page = Answer::Page { position, records, more: false };
    let watch = Command::Watch { set: KeySet(0), prefix: key.clone(), after: None, bytes_max: 1 };
    for command in [Command::GetWithTtl { key: key.clone() }, Command::Stat { key }, watch] {
        assert!(!command.accepts(&upgrade_answer(page.clone(), Some(&command), AckLevel::Every)));
    }
}

#[test]
fn old_control_requests_are_converted() {
    let (server, membership) = (ServerId(2), Membership::Removed);
    for (request, old) in [
        (ClusterRequest::LostWrites, ElasticRequest::LostWrites),
        (
            ClusterRequest::SetMembership { server, membership },
            ElasticRequest::Membership(server, membership),
        ),
    ] {
        let old = ClusterRequest::Elastic(old);
        assert_eq!(upgrade_cluster_request(old), request);
    }
}

#[test]
fn an_old_sidecar_cannot_find_the_functions_that_its_flush_would_delete() {
    let page = |keys: &[&'static [u8]]| {
        let record = |&key| ScannedKey {
            key: Bytes::from_static(key),
            value: Bytes::new(),
            revision: Default::default(),
            kind: Default::default(),
        };
        let records = keys.iter().map(record).collect();
        Reply::Page { position: Default::default(), records, more: false, keys_only: true }
    };
    let scanned = page(&[SHARED_FUNCTIONS_KEY, b"a"]);
    assert_eq!(reply_before_format_3(&scanned), Some(page(&[b"a"])));
}

/// The backup of version 0.1.1 reads a key set's changes, which may be part of a transaction.
#[test]
fn the_backup_of_an_older_client_is_refused() {
    let (set, after) = (crate::types::KeySet(0), Default::default());
    let changes = Command::Changes { set, after, items_max: 1, bytes_max: 1 };
    let checked = compat::check_backup_command(&changes, crate::message::FEATURE_COMMANDS - 1);
    assert_eq!(checked, Err(Refusal::Unsupported));
}
