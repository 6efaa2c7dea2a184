//! Points on a sphere, and their encoding as the scores of a sorted set.
//!
//! A score is a Z-order index of 52 bits: 26 for the longitude in the odd positions, and 26 for the
//! latitude in the even ones. So each cell of a coarser grid is one range of scores.

use std::ops::Range;

/// The limit of the Web Mercator projection.
pub const LATITUDE_MAX: f64 = 85.051_128_78;
pub const LONGITUDE_MAX: f64 = 180.0;

/// The radius that Redis uses.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;

const AXIS_BITS: u32 = 26;

/// A search reads at most this many cells along each axis.
const CELLS_PER_AXIS_MAX: u32 = 3;

/// Covers rounding errors in the bounds of a search. It is about a millimeter.
const MARGIN_DEGREES: f64 = 1e-8;

const BASE_32: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";

/// In degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GeoPoint {
    pub longitude: f64,
    pub latitude: f64,
}

/// An area around a point, in meters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum GeoShape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

impl GeoPoint {
    pub fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    pub fn score(self) -> u64 {
        interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, LATITUDE_MAX))
    }

    /// The center of the score's cell.
    pub fn of_score(score: f64) -> GeoPoint {
        let center = |bits: u64, limit: f64| {
            let index = (0..32).fold(0, |index, bit| index | (bits >> (2 * bit) & 1) << bit);
            let edge = |index: u64| -limit + index as f64 / f64::from(1 << AXIS_BITS) * 2.0 * limit;
            ((edge(index) + edge(index + 1)) / 2.0).clamp(-limit, limit)
        };
        let bits = score as u64;
        GeoPoint {
            longitude: center(bits >> 1, LONGITUDE_MAX),
            latitude: center(bits, LATITUDE_MAX),
        }
    }

    /// The standard geohash, whose latitudes reach the poles. Its last character has no bits.
    pub fn geohash(self) -> String {
        let bits = interleave(cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, 90.0));
        let digits = (1..=10).map(|place| BASE_32[(bits >> (52 - 5 * place) & 31) as usize]);
        digits.chain(*b"0").map(char::from).collect()
    }

    /// The haversine distance.
    pub fn meters_to(self, other: GeoPoint) -> f64 {
        let (own, others) = (self.latitude.to_radians(), other.latitude.to_radians());
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return EARTH_RADIUS_METERS * (others - own).abs();
        }
        let along = ((others - own) / 2.0).sin();
        let haversine = along * along + own.cos() * others.cos() * across * across;
        2.0 * EARTH_RADIUS_METERS * haversine.sqrt().min(1.0).asin()
    }
}

impl GeoShape {
    /// The distance of a point from the center, if the point is in the area. The width of a box is
    /// measured at the point's latitude.
    pub fn distance(self, center: GeoPoint, point: GeoPoint) -> Option<f64> {
        let (distance, corner) =
            (center.meters_to(point), GeoPoint { latitude: point.latitude, ..center });
        let is_inside = match self {
            GeoShape::Circle { radius } => distance <= radius,
            GeoShape::Box { width, height } => {
                center.meters_to(corner) <= height / 2.0 && point.meters_to(corner) <= width / 2.0
            }
        };
        is_inside.then_some(distance)
    }

    /// Ascending ranges of scores that contain all points of the area.
    pub fn score_ranges(self, center: GeoPoint) -> Vec<Range<u64>> {
        let (half_width, half_height) = match self {
            GeoShape::Circle { radius } => (radius, radius),
            GeoShape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let height = (half_height / EARTH_RADIUS_METERS).to_degrees() + MARGIN_DEGREES;
        let [south, north] =
            [-height, height].map(|it| (center.latitude + it).clamp(-LATITUDE_MAX, LATITUDE_MAX));
        // The area spans the most degrees of longitude where it is nearest to a pole.
        let half_angle = (half_width / EARTH_RADIUS_METERS / 2.0).min(std::f64::consts::FRAC_PI_2);
        let sine = half_angle.sin() / south.abs().max(north.abs()).to_radians().cos();
        let width = (2.0 * sine.min(1.0).asin()).to_degrees() + MARGIN_DEGREES;

        // The columns are not reduced yet, so they can cross the antimeridian.
        let columns = [-width, width].map(|it| position(center.longitude + it, LONGITUDE_MAX));
        let rows = [south, north].map(|it| position(it, LATITUDE_MAX));
        let is_coarse = |shift: &u32| {
            [columns, rows]
                .iter()
                .all(|[first, last]| (last >> shift) - (first >> shift) < CELLS_PER_AXIS_MAX.into())
        };
        let shift = (0..AXIS_BITS).find(is_coarse).unwrap_or(AXIS_BITS);
        let cells = |[first, last]: [i64; 2]| first >> shift..=last >> shift;
        let count = 1 << (AXIS_BITS - shift);
        // A point on the eastern or the northern limit has the index after the last cell.
        let wrapped = cells(columns).map(|column| column.rem_euclid(count));
        let columns = wrapped.flat_map(|it| [it, if it == 0 { count } else { it }]);
        let indexes = columns
            .flat_map(|column| cells(rows).map(move |row| interleave(column as u32, row as u32)));
        let mut indexes = Vec::from_iter(indexes);
        indexes.sort_unstable();
        indexes.dedup();
        let range = |run: &[u64]| run[0] << (2 * shift)..(run[run.len() - 1] + 1) << (2 * shift);
        indexes.chunk_by(|one, next| one + 1 == *next).map(range).collect()
    }
}

fn position(degrees: f64, limit: f64) -> i64 {
    ((degrees + limit) / (2.0 * limit) * f64::from(1 << AXIS_BITS)).floor() as i64
}

fn cell(degrees: f64, limit: f64) -> u32 {
    position(degrees, limit) as u32
}

fn interleave(odd: u32, even: u32) -> u64 {
    let spread =
        |index: u32| (0..32).fold(0, |all, bit| all | u64::from(index >> bit & 1) << (2 * bit));
    spread(odd) << 1 | spread(even)
}

#[cfg(test)]
mod tests {
    //! Goal: the encoding is Redis's, and a search reads every point of its area.
    //! Method: the example of Redis's manual, and seeded points and areas of all sizes.

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn points_have_the_scores_and_distances_of_redis() {
        let palermo = GeoPoint { longitude: 13.361_389, latitude: 38.115_556 };
        let catania = GeoPoint { longitude: 15.087_269, latitude: 37.502_669 };
        assert_eq!(palermo.score(), 3_479_099_956_230_698);
        let [palermo, catania] = [palermo, catania].map(|it| GeoPoint::of_score(it.score() as f64));
        assert_eq!(palermo.geohash(), "sqc8b49rny0");
        assert_eq!(format!("{:.4}", palermo.meters_to(catania)), "166274.1516");
    }

    #[test]
    fn the_ranges_contain_the_area() {
        let (mut seed, mut inside) = (1_u64, 0);
        let mut signed = || {
            seed = xxh3_64(&seed.to_le_bytes());
            seed as i64 as f64 / i64::MAX as f64
        };
        for _ in 0..20_000 {
            // Many centers and points are on the limits.
            let mut near = |point: GeoPoint, degrees: f64| GeoPoint {
                longitude: (point.longitude + degrees * signed())
                    .clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
                latitude: (point.latitude + degrees * signed() / 2.0)
                    .clamp(-LATITUDE_MAX, LATITUDE_MAX),
            };
            let center = near(GeoPoint { longitude: 0.0, latitude: 0.0 }, 200.0);
            let degrees = 10_f64.powf(center.latitude.fract().abs() * 7.0 - 4.5);
            let mut point = near(center, degrees);
            point.longitude *= if signed() > 0.8 { -1.0 } else { 1.0 };
            let (radius, width, height) =
                (degrees * 5e4, degrees * 2e5 * signed().abs(), degrees * 5e4);
            for shape in [GeoShape::Circle { radius }, GeoShape::Box { width, height }] {
                let (score, ranges) = (point.score(), shape.score_ranges(center));
                if shape.distance(center, GeoPoint::of_score(score as f64)).is_some() {
                    inside += 1;
                    assert!(
                        ranges.iter().any(|it| it.contains(&score)),
                        "{center:?} {point:?} {shape:?}"
                    );
                }
                assert!(ranges.len() <= 12);
            }
        }
        assert!(inside > 5_000, "{inside}");
    }
}
