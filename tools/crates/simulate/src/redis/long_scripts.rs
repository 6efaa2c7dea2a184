//! A client whose script is long enough for the sidecar's shortcuts (rule 58): unread deletes, a
//! collection that stays decoded, and pops that the commit sends as one trim.
//!
//! `redis-long-scripts` requires Redis's reply, and all of the script's effects or none.

use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_protocol::message::STEP_EVENTS_MAX;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;

use super::clients::Round;
use super::ledger::Broken;

/// The share of the rounds with staging that have this client.
const ROUND_PPM: u64 = 200_000;

/// The elements of the list, before and after the script.
const LENGTH: usize = 6;

/// The script copies this element to a second list, while the first one is decoded.
const COPIED: usize = 70;

/// No primary runs a script that publishes. `ARGV` has two keys to delete, the numbers of the
/// pushed elements, the pop to copy, and whether to use a deleted key again.
const SCRIPT: &str = "
    redis.call('publish', KEYS[1], 'started')
    for number = 1, 64 do
        redis.call('exists', KEYS[1] .. '/' .. number)
    end
    redis.call('del', ARGV[1], ARGV[2])
    local pushed, popped = {}, {}
    for number = ARGV[3], ARGV[4] do table.insert(pushed, number) end
    redis.call('rpush', KEYS[1], unpack(pushed))
    for index = 1, #pushed do
        popped[index] = redis.call('lpop', KEYS[1])
        if index == tonumber(ARGV[5]) then redis.call('rpush', KEYS[2], popped[index]) end
    end
    return {popped, ARGV[6] == 'true' and redis.call('exists', ARGV[2]) or 0}";

/// An error counts only if no key set has lost data.
pub async fn run(round: &Round, mut rng: Rng) -> Result<(), Broken> {
    if !round.has_staging || !rng.chance(ROUND_PPM) {
        return Ok(());
    }
    let keys =
        ["list", "copy", "text", "hash"].map(|it| round.key(&mut rng, &format!("long/{it}")));
    let result = check(round, &mut rng, &keys).await;
    round.insist(&mut rng, &format!("DEL {}", keys.join(" "))).await;
    result.map_err(|message| ("redis-long-scripts", message))
}

async fn check(round: &Round, rng: &mut Rng, keys: &[String; 4]) -> Result<(), String> {
    let [list, copy, text, hash] = keys;
    let mut connection = round.connect_to(rng.below(2) as usize);
    let first = Vec::from_iter((1..=LENGTH).map(|number| number.to_string())).join(" ");
    let writes = format!("MULTI\nRPUSH {list} {first}\nSET {text} v\nHSET {hash} f v\nEXEC");
    let Some(Frame::Array(replies)) = connection.ask(&writes).await else { return Ok(()) };
    if replies.iter().any(|reply| matches!(reply, Frame::Error(_))) {
        return Ok(());
    }
    let pops = if rng.chance(500_000) { STEP_EVENTS_MAX } else { COPIED } + rng.below(4) as usize;
    let numbers = [LENGTH + 1, LENGTH + pops, COPIED].map(|number| number.to_string());
    let reuses_key = rng.chance(250_000).to_string();
    let mut words = vec!["EVAL", SCRIPT, "2", list, copy, text, hash];
    words.extend(numbers.iter().chain([&reuses_key]).map(String::as_str));
    let reply = connection.ask_words(&words).await;

    let before = Frame::Array(vec![range(1, LENGTH), Frame::Array(Vec::new()), Frame::Integer(2)]);
    let after = Frame::Array(vec![
        range(pops + 1, pops + LENGTH),
        range(COPIED, COPIED),
        Frame::Integer(0),
    ]);
    let allowed = match &reply {
        None => vec![before, after],
        Some(Frame::Error(error)) if error.starts_with("UNCERTAIN") => vec![before, after],
        Some(Frame::Error(_)) => vec![before],
        Some(reply) if *reply == Frame::Array(vec![range(1, pops), Frame::Integer(0)]) => {
            round.ledger.borrow_mut().counts.add(Count::RedisLongScripts, 1);
            vec![after]
        }
        Some(reply) => return Err(format!("{pops} pops of {list} replied {reply:?}")),
    };
    let reads =
        format!("MULTI\nLRANGE {list} 0 -1\nLRANGE {copy} 0 -1\nEXISTS {text} {hash}\nEXEC");
    match round.insist(rng, &reads).await {
        state if allowed.contains(&state) => Ok(()),
        state => Err(format!("{keys:?} are {state:?} after {pops} pops that replied {reply:?}")),
    }
}

fn range(first: usize, last: usize) -> Frame {
    Frame::Array((first..=last).map(|it| Frame::BulkString(it.to_string().into())).collect())
}
