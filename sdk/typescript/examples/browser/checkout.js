import { ActionExpiredError, createActions } from "holdfast-client/actions";
import { createFetch, isFinal } from "holdfast-client/fetch";

const CHECK_ORDERS = "An earlier payment was not confirmed. Check your orders before you pay again.";

const actions = createActions();
const send = createFetch();
const { form } = document.querySelector("button");
const show = (text) => document.querySelector("output").replaceChildren(text);

async function pay(action) {
  form.amount.value = JSON.parse(action.body).amount;
  form.amount.disabled = true;
  show("Paying…");
  try {
    const headers = { "content-type": "application/json" };
    const response = await send("/v1/charges", { method: "POST", key: action.key, headers, body: action.body });
    if (!(await isFinal(response))) throw new Error(`status ${response.status}`);
    const result = await response.json().catch((error) => (response.ok ? Promise.reject(error) : {}));
    const mayBePaid = response.headers.get("idempotency-outcome") === "unknown" || result.code === "other-caller";
    if (mayBePaid) show(CHECK_ORDERS);
    else show(response.ok ? `Paid ${result.amount}: charge ${result.id}` : `Not paid: ${result.detail}`);
  } catch {
    return show("The payment is not confirmed yet. Press Pay to continue it: you are charged once.");
  }
  await actions.end("checkout", action);
  form.amount.disabled = false;
}

/** The service may have forgotten the key of an old action, and would execute it as new. */
function endIfExpired(error) {
  if (!(error instanceof ActionExpiredError)) throw error;
  show(CHECK_ORDERS);
  return actions.end("checkout", error.action);
}

/** A click during a payment belongs to that payment. */
async function whileBusy(work) {
  form.pay.disabled = true;
  await work()
    .catch(endIfExpired)
    .catch(() => show("This browser cannot store the payment, so it is not sent."));
  form.pay.disabled = false;
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  whileBusy(async () => pay(await actions.begin("checkout", JSON.stringify({ amount: form.amount.valueAsNumber }))));
});

whileBusy(async () => {
  const action = await actions.pending("checkout");
  if (action) await pay(action);
});
