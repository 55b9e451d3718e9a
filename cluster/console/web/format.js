// Formats sizes, durations and times.

/** @param {number} bytes */
export function formatSize(bytes) {
  const unit = Math.min(5, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]}`;
}

/** @param {number} seconds */
export function formatDuration(seconds) {
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  if (seconds < 120) return `${seconds.toFixed(1)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/**
 * Formats a time as the daemon does in its messages: in UTC, and without the date if it is today.
 * @param {string} time RFC 3339.
 */
export function formatTime(time) {
  if (Number.isNaN(Date.parse(time))) return time;
  const [date, clock] = new Date(time).toISOString().split(/[T.]/);
  return new Date().toISOString().startsWith(date) ? `${clock} UTC` : `${date} ${clock} UTC`;
}
