// The pauses between retries.

/** A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome. */
export const RETRY_MS_MIN = 50;
const BACKOFF_MS_FIRST = 5;
export const BACKOFF_MS_MAX = 200;

/** Returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep. */
export function jittered(maxDelay: number): number {
  return maxDelay * (0.5 + Math.random() / 2);
}

/** Returns the exponential backoff in milliseconds, given the number of earlier failures. */
export function backoff(failures: number): number {
  return Math.min(BACKOFF_MS_FIRST * 2 ** Math.min(failures, 16), BACKOFF_MS_MAX);
}
