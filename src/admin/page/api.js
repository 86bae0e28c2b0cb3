// Talks to the node: requests, polling, and actions that the user confirms.
import { $ } from "./dom.js";

/** The node gives up after 15 s. */
const TIMEOUT_MS = 20_000;
const TOAST_MS = 6000;

export const DENIED = "Your user may not see this.";

export const withQuery = (route, query) => (query ? `${route}?${new URLSearchParams(query)}` : route);
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** GETs a route, or POSTs `body` to it. Throws the reason of a refusal. */
export async function ask(route, body, timeoutMs = TIMEOUT_MS) {
  // The page's own address may contain a password, which `fetch` refuses.
  const url = new URL(`api/${route}`, location.origin + location.pathname);
  const post = body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(url, { ...post, signal: AbortSignal.timeout(timeoutMs) });
  const answer = await response.json().catch(() => ({ error: `HTTP ${response.status}` }));
  if (answer.error) throw new Error(answer.error);
  return answer;
}

/** Runs `step` for ever while the page is visible, with the pause in ms that it returns. */
export async function repeat(step) {
  for (;;) {
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
    await sleep(await step());
  }
}

let hiding;

export function toast(text, tone) {
  Object.assign($("#toast"), { textContent: text, className: tone, hidden: false });
  clearTimeout(hiding);
  hiding = setTimeout(() => ($("#toast").hidden = true), TOAST_MS);
}

/** Asks the user, then POSTs `body` to `route`. With `hasDryRun`, the question shows what would happen. */
export async function act({ question, effect, verb, route, body = {}, hasDryRun = false }) {
  const dialog = $("dialog");
  try {
    const forecast = hasDryRun ? (await ask(route, { ...body, dry_run: true })).reply : "";
    if (dialog.open) return;
    const texts = { h2: question, p: effect, pre: forecast, "#confirm": verb };
    Object.entries(texts).forEach(([part, text]) => (dialog.querySelector(part).textContent = text));
    const isConfirmed = await new Promise((resolve) => {
      $("#confirm").onclick = () => resolve(true);
      $("#cancel").onclick = dialog.oncancel = () => resolve(false);
      dialog.showModal();
    });
    dialog.close();
    if (isConfirmed) toast(`${verb}: ${(await ask(route, body)).reply}`, "good");
  } catch (error) {
    toast(`${verb} failed: ${error.message}`, "bad");
  }
}
