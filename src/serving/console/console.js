// @ts-check
// Keeps the changing part of a page up to date, and adds local times. Every page works without this script.

const PERIOD_KEY = "holdfast-refresh";
const TIMEOUT_MS = 4000;

/** @param {ParentNode} root */
function addLocalTimes(root) {
  for (const time of root.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    if (at.getTimezoneOffset() === 0) continue;
    // In the format of the time in UTC, and with the date only where that differs.
    const [date, clock] = new Date(at.getTime() - at.getTimezoneOffset() * 60_000).toISOString().split(/[T.]/);
    const local = document.createElement("span");
    local.className = "local";
    local.textContent = `(${at.getDate() === at.getUTCDate() ? "" : `${date} `}${clock} local)`;
    time.append(" ", local);
  }
}

/** @param {number} ms */
function formatAge(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/**
 * What identifies a control when its page is made again.
 * @param {Element} control
 */
function identity(control) {
  return control.getAttribute("href") ?? control.textContent;
}

/**
 * Replaces the content of `live`. Keeps the focus.
 * @param {HTMLElement} live
 * @param {string} html
 */
function replaceContent(live, html) {
  const controls = () => [...live.querySelectorAll("a, button")];
  const active = document.activeElement;
  /** @param {Element} control */
  const isLikeActive = (control) => active !== null && identity(control) === identity(active);
  const rank = active === null ? -1 : controls().filter(isLikeActive).indexOf(active);
  live.innerHTML = html;
  addLocalTimes(live);
  if (rank < 0) return;
  // If the control is gone, the keyboard continues in this part, and not at the top of the page.
  const successor = controls().filter(isLikeActive)[rank] ?? live;
  if (successor === live) live.tabIndex = -1;
  if (successor instanceof HTMLElement) successor.focus({ preventScroll: true });
}

/**
 * @param {HTMLElement} live The changing part.
 * @param {HTMLElement} age Says how old its figures are.
 * @param {HTMLSelectElement} period Seconds between two requests, or 0.
 * @param {HTMLElement} stale Says that the node does not answer.
 */
function keepUpToDate(live, age, period, stale) {
  let tag = live.dataset.tag ?? "";
  // By the browser's clock, which may differ from the node's.
  let readAt = Date.now() - Number(age.dataset.ms);
  let askedAt = Date.now();
  const node = age.previousElementSibling?.textContent?.split(",")[0] ?? "This node";

  /** @param {string} problem */
  function report(problem) {
    live.classList.toggle("is-stale", problem !== "");
    if (stale.dataset.problem === problem) return;
    stale.dataset.problem = problem;
    stale.replaceChildren();
    if (problem === "") return;
    const notice = stale.appendChild(document.createElement("p"));
    notice.className = "notice urgent";
    const text = notice.appendChild(document.createElement("span"));
    const count = document.createElement("span");
    // A screen reader announces the problem once, and not every second.
    count.setAttribute("aria-hidden", "true");
    text.append(`${problem} The figures below are old`, count, ".");
  }

  function showAge() {
    const text = formatAge(Date.now() - readAt);
    age.textContent = `Figures are ${text} old`;
    const count = stale.querySelector("[aria-hidden]");
    if (count) count.textContent = `: ${text}`;
  }

  async function refresh() {
    const headers = { "Holdfast-Live": "1", "If-None-Match": tag };
    const response = await fetch(location.href, { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401) return location.reload();
    const ageMs = response.headers.get("Holdfast-Age");
    if (ageMs === null) return report(`${node} answers with status ${response.status}.`);
    if (response.status !== 304) {
      const html = await response.text();
      // The operator is selecting text, perhaps to copy it. The age shows that the page waits.
      const selection = getSelection();
      if (selection && !selection.isCollapsed && live.contains(selection.anchorNode)) return report("");
      replaceContent(live, html);
      tag = response.headers.get("ETag") ?? "";
    }
    readAt = Date.now() - Number(ageMs);
    report("");
  }

  async function tick() {
    showAge();
    const periodMs = Number(period.value) * 1000;
    if (live.ariaBusy || document.hidden || periodMs === 0 || Date.now() - askedAt < periodMs - 100) return;
    askedAt = Date.now();
    live.ariaBusy = "true";
    await refresh().catch(() => report(`${node} does not answer.`));
    live.ariaBusy = null;
    showAge();
  }

  try {
    period.value = sessionStorage.getItem(PERIOD_KEY) ?? period.value;
    period.addEventListener("change", () => sessionStorage.setItem(PERIOD_KEY, period.value));
  } catch {
    // The browser blocks storage, so the choice holds for this page only.
  }
  period.parentElement?.removeAttribute("hidden");
  document.addEventListener("visibilitychange", tick);
  setInterval(tick, 1000);
  showAge();
}

document.documentElement.classList.add("has-script");
addLocalTimes(document);
document.addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLButtonElement) || !target.classList.contains("select-all")) return;
  const boxes = [...(target.form?.querySelectorAll("input") ?? [])].filter((input) => input.type === "checkbox");
  const isAllTicked = boxes.every((box) => box.checked);
  for (const box of boxes) box.checked = !isAllTicked;
});
{
  const [live, age, stale] = ["live", "age", "stale"].map((id) => document.getElementById(id));
  const period = document.querySelector("#refresh select");
  if (live && age && stale && period instanceof HTMLSelectElement) keepUpToDate(live, age, period, stale);
}
