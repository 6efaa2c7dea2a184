// Formats numbers, sizes and times. A value that the metaserver does not know is shown as a dash.

export const UNKNOWN = "–";

// uPlot passes the browser's language to Intl as it loads, and Intl rejects tags such as en-US@posix.
try {
  new Intl.NumberFormat(navigator.language);
} catch {
  Object.defineProperty(navigator, "language", { value: "en" });
}

const orUnknown = (format) => (value) => (value == null ? UNKNOWN : format(value));
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const abbreviated = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const number = orUnknown((value) => (value < 100 ? threeDigits : whole).format(value));
export const compact = orUnknown(abbreviated.format);
// Exact below a million.
export const quantity = (value) => (value < 1e6 ? number : compact)(value);
export const counted = (count, one, many = `${one}s`) => `${whole.format(count)} ${count === 1 ? one : many}`;

export const bytes = orUnknown((count) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = Math.max(0, units.findLastIndex((_, index) => count >= 1024 ** index));
  return `${number(count / 1024 ** unit)} ${units[unit]}`;
});

// The largest unit of a duration. From an hour up, `parts` units are shown.
export function duration(seconds, parts = 2) {
  if (seconds == null) return UNKNOWN;
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(seconds / unit));
  if (days > 0) return [`${days} d`, `${hours % 24} h`].slice(0, parts).join(" ");
  if (hours > 0) return [`${hours} h`, `${minutes % 60} min`].slice(0, parts).join(" ");
  return minutes > 0 ? `${minutes} min` : `${Math.max(0, Math.floor(seconds))} s`;
}

export function milliseconds(count) {
  if (count < 1000) return `${count} ms`;
  return count < 120_000 ? `${number(count / 1000)} s` : duration(count / 1000);
}

export const latency = orUnknown((ms) => (ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`));

// Times are Unix times in seconds, and are shown in the browser's time zone.
const timeOfDay = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const dayOfYear = new Intl.DateTimeFormat("en", { month: "short", day: "numeric" });

export const clock = (time) => timeOfDay.format(time * 1000);

// Includes the date unless it is the date of `now`.
export function moment(time, now) {
  const day = dayOfYear.format(time * 1000);
  return day === dayOfYear.format(now * 1000) ? clock(time) : `${day} ${clock(time)}`;
}
