// The id of a caller, from what authentication has left on a request. A wrong id gives one caller the responses of
// another, so in doubt there is none, and the store compares the credentials.

/** One user who acts for two accounts is two callers. */
const ACCOUNT_CLAIMS = ["tid", "org", "org_id", "tenant", "tenant_id", "account", "account_id", "act"];
/** What applications give to all callers who have not signed in. */
const ANONYMOUS_ID = /^(0|-1|anonymous|guest)$/i;

type Members = Record<string, unknown>;

/** The id in the claims of a JWT; `undefined` without `sub`. */
export function idOfClaims(claims: unknown): string | undefined {
  return idOf(claims, "sub", "iss");
}

/** The id of a user object, which may be a set of claims. Two providers of Passport may give out the same `id`. */
export function idOfUser(user: unknown): string | undefined {
  return idOfClaims(user) ?? idOf(user, "id", "provider");
}

function idOf(identity: unknown, subject: string, issuer: string): string | undefined {
  if (typeof identity !== "object" || identity === null) return undefined;
  const members = identity as Members;
  try {
    const isAnonymous = members.isAnonymous || members.is_anonymous || members.anonymous;
    if (isAnonymous || !isCertain(members[subject])) return undefined;
    const present = [issuer, subject, ...ACCOUNT_CLAIMS].filter((name) => (members[name] ?? undefined) !== undefined);
    return JSON.stringify(Object.fromEntries(present.map((name) => [name, stablePartOf(members[name])])));
  } catch {
    // The getter of a model may throw, and its relations may be circular.
    return undefined;
  }
}

/** The record of an account changes with its balance, so only its id counts. */
function stablePartOf(value: unknown): unknown {
  const { id } = value as Members;
  if (isCertain(id)) return `${id}`;
  return typeof value === "object" ? value : `${value}`;
}

function isCertain(id: unknown): boolean {
  const isId = (typeof id === "string" && id !== "") || typeof id === "bigint" || Number.isSafeInteger(id);
  return isId && !ANONYMOUS_ID.test(`${id}`);
}
