// Numbers, sizes and times as text, and back.

/** Stands for a value that is unknown or does not apply. */
export const NONE = "–";

const DURATION_UNITS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };
const SIZE_UNITS = { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 };

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

const orNone = (format) => (value) => (value == null ? NONE : format(value));

export const number = orNone(whole.format);

/** At most three digits: 12.3K. */
export const compact = orNone(short.format);

export const plural = (count, noun, nouns = `${noun}s`) => `${number(count)} ${count === 1 ? noun : nouns}`;

export const perSecond = orNone(
  (rate) => `${rate > 0 && rate < 0.05 ? "<0.1" : (rate < 10 ? tenths : whole).format(rate)}/s`,
);

/** Shows a rate that the API gives per minute in the console's unit, per second. */
export const rate = orNone((perMinute) => perSecond(perMinute / 60));

export const size = orNone((bytes) => {
  const [unit, factor] = Object.entries(SIZE_UNITS).find(([, factor]) => bytes >= factor) ?? ["B", 1];
  return `${(bytes / factor < 100 ? tenths : whole).format(bytes / factor)} ${unit}`;
});

/** At most two units: 3h 12m. */
export const duration = orNone((ms) => {
  if (ms < 1000) return `${(ms < 10 ? tenths : whole).format(ms)}ms`;
  if (ms < 10_000) return `${tenths.format(ms / 1000)}s`;
  const units = Object.entries(DURATION_UNITS);
  const index = units.findIndex(([, factor]) => ms >= factor);
  const [[unit, factor], [smallUnit, smallFactor]] = units.slice(index);
  const rest = unit === "s" ? 0 : Math.floor((ms % factor) / smallFactor);
  return `${Math.floor(ms / factor)}${unit}${rest ? ` ${rest}${smallUnit}` : ""}`;
});

/** Like `duration`, in whole seconds, for a value that grows while it is on the screen. */
export const age = orNone((ms) => (ms < 1000 ? "<1s" : duration(ms - (ms % 1000))));

/** An instant relative to now: "5m ago" or "in 2h". */
export function relative(instant) {
  const ms = Date.now() - new Date(instant);
  if (Math.abs(ms) < 2000) return "just now";
  return ms > 0 ? `${age(ms)} ago` : `in ${age(-ms)}`;
}

/** An instant in the browser's time zone: 2030-01-31 09:00:00. */
export function dateTime(instant) {
  const date = new Date(instant);
  return new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, -5).replace("T", " ");
}

export const clock = (instant) => dateTime(instant).slice(-8);

/** Turns a message of the API, which starts in lower case, into a sentence. */
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? "" : "."}`;

/** Turns a word of the API, such as `in_flight`, into a label. */
export const label = (word) => sentence(word.replaceAll("_", " ")).slice(0, -1);

/** Reads and writes whole quantities with `units` without rounding, for forms. `parse` returns NaN for bad text. */
function quantity(units, separator) {
  const factorOf = (unit) => Object.entries(units).find(([name]) => name.toLowerCase() === unit)?.[1];
  return {
    write(value) {
      const [unit, factor] =
        Object.entries(units).find(([, factor]) => value >= factor && value % factor === 0) ??
        Object.entries(units).at(-1);
      return `${value / factor}${separator}${unit}`;
    },
    parse(text) {
      if (text === "0") return 0;
      if (!/^(\d+(\.\d+)?\s*[a-z]+\s*)+$/i.test(text)) return NaN;
      const terms = [...text.toLowerCase().matchAll(/([\d.]+)\s*([a-z]+)/g)];
      return Math.round(terms.reduce((sum, [, amount, unit]) => sum + amount * factorOf(unit), 0));
    },
  };
}

export const durations = quantity(DURATION_UNITS, "");
export const sizes = quantity(SIZE_UNITS, " ");
