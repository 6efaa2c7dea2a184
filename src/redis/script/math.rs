//! Functions of Lua's `math` library: Redis's random numbers, and bounded `min` and `max`.

use std::hash::{BuildHasher, RandomState};

use super::native::{LuaLibraryBuilder, NativeLuaCall};

/// The generator of POSIX `lrand48`, so that a seed gives the same numbers as in Redis.
struct Lrand48Generator(u64);

/// The random numbers of one script. No script continues the sequence of another, which could be
/// that of another user.
#[derive(Default)]
pub struct ScriptRandom(Option<Lrand48Generator>);

impl ScriptRandom {
    fn next(&mut self) -> f64 {
        self.0.get_or_insert_with(Lrand48Generator::unpredictable).next()
    }
}

impl Lrand48Generator {
    fn unpredictable() -> Lrand48Generator {
        Lrand48Generator(RandomState::new().hash_one(()))
    }

    /// The state after `srand48`.
    fn seeded(seed: u32) -> Lrand48Generator {
        Lrand48Generator((u64::from(seed) << 16) | 0x330e)
    }

    /// A number in `[0, 1)`.
    fn next(&mut self) -> f64 {
        const RANGE: u64 = i32::MAX as u64;
        self.0 = self.0.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
        ((self.0 >> 17) % RANGE) as f64 / RANGE as f64
    }
}

pub fn define(math: &LuaLibraryBuilder) -> mlua::Result<()> {
    math.define("random", random)?;
    math.define("randomseed", |call| {
        call.host.execution().random.0 = Some(Lrand48Generator::seeded(call.int(1)? as u32));
        Ok(())
    })?;
    // Lua's own versions could convert thousands of long strings without a check of the budget.
    math.define("min", |call| extreme(call, |number, best| number < best))?;
    math.define("max", |call| extreme(call, |number, best| number > best))
}

fn random(call: &NativeLuaCall) -> mlua::Result<f64> {
    let fraction = call.host.execution().random.next();
    let (low, high) = match call.count() {
        0 => return Ok(fraction),
        1 => (1, call.int(1)?),
        2 => (call.int(1)?, call.int(2)?),
        _ => return Err(call.error("wrong number of arguments")),
    };
    if low > high {
        return Err(call.bad_argument(call.count(), "interval is empty"));
    }
    Ok((fraction * (high - low + 1) as f64).floor() + low as f64)
}

fn extreme(call: &NativeLuaCall, is_better: fn(f64, f64) -> bool) -> mlua::Result<f64> {
    (2..=call.count()).try_fold(call.number(1)?, |best, argument| {
        call.number(argument).map(|number| if is_better(number, best) { number } else { best })
    })
}
