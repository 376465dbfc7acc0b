// The elements and the formats that the tables and the charts share.

export function element(tag, children, properties = {}) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...[children].flat());
  return made;
}

export const utc = (ms) => new Date(ms).toISOString().slice(0, 19).replace("T", " ");
export const short = (number) => number.toLocaleString("en", { maximumSignificantDigits: 3 });

export function size(bytes) {
  const power = Math.floor(Math.log2(Math.max(bytes, 1)) / 10);
  return `${short(Math.round(bytes) / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

export function age(s) {
  const [seconds, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([seconds]) => s >= 2 * seconds) ?? [1, "s"];
  return `${Math.floor(s / seconds)}\u00a0${unit}`;
}

// Fetches a report again and again. `show` gets null if the daemon does not answer.
export async function follow(path, everyMs, show) {
  const TIMEOUT_MS = 5000;
  const request = fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const report = await request.then((response) => response.json()).catch(() => null);
  setTimeout(follow, everyMs, path, everyMs, show);
  show(report);
}
