// Talks to the server, and says so when that fails.

import {at} from "./elements.js";

const TIMEOUT_MS = 10_000;
const RETRY_MS = 1000;
export const OUTDATED = 409;  // the reply is then the page's new state

export let numRetries = 0;
let isWaiting = false;

function options(body) {
  return body && {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(body)};
}

// One attempt. Returns {status, value}, or {status, problem}; the status is missing if the server did not respond.
export async function attempt(path, body) {
  try {
    const reply = await fetch(path, {...options(body), signal: AbortSignal.timeout(TIMEOUT_MS)});
    const {status} = reply;
    return reply.ok || status === OUTDATED ? {status, value: await reply.json()} : {status, problem: await reply.text()};
  } catch {
    return {problem: "the server is not responding"};
  }
}

// Repeats a request until the server accepts or rejects it. failure: how a notice begins, such as "Not saved".
export async function request(path, body, failure) {
  for (;;) {
    const reply = await attempt(path, body);
    const isFinal = reply.status < 500;
    isWaiting = !isFinal && Boolean(body);
    if (isFinal) {
      at("notice").textContent = reply.value ? "" : `${failure}: ${reply.problem}`;
      return reply;
    }
    at("notice").textContent = `${failure} yet: ${reply.problem}. Retrying; keep this page open.`;
    numRetries += 1;
    await new Promise(done => setTimeout(done, RETRY_MS));
  }
}

// A request that outlives the page.
export function sendOnLeaving(path, body) {
  fetch(path, {...options(body), keepalive: true}).catch(() => {});
}

addEventListener("beforeunload", event => {
  if (isWaiting) event.preventDefault();  // the browser asks before it drops what is not saved
});
