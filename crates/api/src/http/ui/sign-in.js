// The browser's part of a sign-in through an OpenID Connect provider: the code flow with PKCE.
//
// The tab keeps `state` and the code verifier while it visits the provider, so any member can finish the sign-in.

import { get, send } from "./api.js";
import { h, patch } from "./dom.js";
import { bytesToKey, encode, sentence } from "./format.js";
import { button, command, notice } from "./widgets.js";

const PENDING = "lograft-sign-in";

/** The page that `lograft login` names. Its login is shown as a code, and is not used by the console. */
export const TERMINAL_HASH = "#/login";

const base64url = (bytes) => btoa(bytesToKey(bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
export const randomText = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

const redirectUri = () => new URL(".", location.href).href;

async function visit(provider) {
  const [state, verifier] = [randomText(), randomText()];
  const challenge = base64url(new Uint8Array(await crypto.subtle.digest("SHA-256", encode(verifier))));
  const url = new URL(provider.authorization_endpoint);
  const parameters = {
    response_type: "code",
    client_id: provider.client_id,
    redirect_uri: redirectUri(),
    scope: provider.scopes.join(" "),
    state,
    nonce: challenge,
    code_challenge: challenge,
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  sessionStorage.setItem(PENDING, JSON.stringify({ provider, state, verifier, hash: location.hash }));
  location.assign(url);
}

/** Returns a button for each provider. */
export async function providerButtons() {
  const { providers } = await get("/v1/providers");
  return providers.map((provider) =>
    button(`Sign in with ${provider.issuer}`, () => visit(provider), { class: "primary" }),
  );
}

/** If a provider has sent the browser here, returns the `secret` of the new login, or else the `problem`. */
export async function finishSignIn() {
  const query = new URLSearchParams(location.search);
  if (!query.has("code") && !query.has("error")) return {};
  const pending = JSON.parse(sessionStorage.getItem(PENDING));
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", redirectUri() + (pending?.hash ?? ""));

  // Another site could otherwise sign the person in under its own account. `iss` is from RFC 9207.
  const isOwn = pending?.state === query.get("state") && (query.get("iss") ?? pending.provider.url) === pending.provider.url;
  if (!isOwn) return { problem: "This sign-in was not begun in this tab. Sign in again." };
  if (query.has("error"))
    return { problem: `The provider has refused: ${query.get("error_description") ?? query.get("error")}` };
  const request = {
    issuer: pending.provider.issuer,
    code: query.get("code"),
    code_verifier: pending.verifier,
    redirect_uri: redirectUri(),
  };
  return send("POST", "/v1/sign-in", {}, JSON.stringify(request)).then(
    (login) => ({ secret: login.token }),
    (error) => ({ problem: sentence(error.message) }),
  );
}

/** The page for `lograft login`, before or after the visit to the provider. */
export function terminalCard({ secret, problem }) {
  const content = h("div.contents");
  const fail = (message) => patch(content, notice("error", message));
  if (secret)
    patch(
      content,
      h("p", "Paste this code into your terminal."),
      command(secret, "code"),
      notice("warning", "It acts in your name. Give it to no other person."),
    );
  else if (!isSecureContext) fail("To sign in, open the console over HTTPS or on localhost.");
  else
    providerButtons().then(
      (buttons) => (buttons.length ? patch(content, buttons) : fail("This cluster has no sign-in through a provider.")),
      (error) => fail(sentence(error.message)),
    );
  return h("form.card", h("h1", "Sign in to the command line"), problem && notice("error", problem), content);
}
