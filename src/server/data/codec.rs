//! Reads requests from a client's connection and sends replies, in the encoding that the handshake
//! negotiated. The rest of the server sees only typed messages.

use tandem_net::{QuicConnection, SendError, StreamLane};
use tandem_protocol::message::{
    FEATURE_BOUNDED_WAITS, FEATURE_COMMANDS, FEATURE_FORMAT_3, FEATURE_LARGE_TRANSACTIONS,
    FEATURE_REPAIR, Refusal, Rejection, Reply, Request,
};
use tandem_protocol::wire::{self, Frame, WireError, compat};

/// Decodes a request. The inner error is the refusal of a frame that has no typed equivalent.
///
/// # Errors
/// The frame is not a request in the connection's encoding.
#[inline]
pub fn decode_request(
    connection: &QuicConnection,
    frame: Frame<'_>,
) -> Result<Result<Request, Refusal>, WireError> {
    if connection.hello().features & FEATURE_COMMANDS != 0 {
        wire::decode_command(frame).map(Ok)
    } else {
        compat::decode_request(frame).map(compat::upgrade_request)
    }
}

/// Sends the reply to request `id`.
///
/// # Errors
/// The connection is closed, or the reply is too large for a frame.
pub fn send_reply(connection: &QuicConnection, id: u64, reply: &Reply) -> Result<(), SendError> {
    let (lane, features) = (StreamLane::Control, connection.hello().features);
    if features & FEATURE_LARGE_TRANSACTIONS == 0
        && let Some(reply) = compat::reply_without_continued_ops(reply)
    {
        return send_reply(connection, id, &reply);
    }
    if features & FEATURE_BOUNDED_WAITS == 0
        && let Some(reply) = compat::reply_without_progress(reply)
    {
        return send_reply(connection, id, &reply);
    }
    if features & FEATURE_FORMAT_3 == 0
        && let Some(reply) = compat::reply_before_format_3(reply)
    {
        return send_reply(connection, id, &reply);
    }
    if features & FEATURE_REPAIR == 0 && matches!(reply, Reply::Refused(Refusal::Damaged { .. })) {
        return send_reply(connection, id, &Reply::Refused(Refusal::Lost));
    }
    if features & FEATURE_COMMANDS != 0 {
        return if wire::is_large_reply(reply) {
            connection.send_pieces(lane, |limits| wire::reply_pieces(limits, id, reply))
        } else {
            connection.send(lane, |buffer, limits| wire::encode_reply(buffer, limits, id, reply))
        };
    }
    match (send_answer(connection, id, reply), reply) {
        // The changes of one transaction can exceed an old client's frame limit. Its watch then
        // restarts with a listing, as after any other gap.
        (Err(SendError::Frame(_)), &Reply::Events { position, .. }) => {
            let reason = Rejection::ChangesForgotten;
            send_answer(connection, id, &Reply::Rejected { position, reason })
        }
        (sent, _) => sent,
    }
}

/// Sends a reply in the old encoding.
fn send_answer(connection: &QuicConnection, id: u64, reply: &Reply) -> Result<(), SendError> {
    let (lane, features) = (StreamLane::Control, connection.hello().features);
    let id = compat::answer_id(id, reply, features);
    let answer = &compat::downgrade_reply(reply.clone());
    if compat::is_large_answer(answer) {
        connection.send_pieces(lane, |limits| compat::answer_pieces(limits, id, answer))
    } else {
        connection.send(lane, |buffer, limits| compat::encode_answer(buffer, limits, id, answer))
    }
}
