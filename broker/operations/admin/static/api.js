// Calls the admin API. URLs are relative, so a proxy can serve the dashboard below any path.

const TIMEOUT_MS = 30_000;
const TOKEN_KEY = `pybroker-token ${location.pathname}`; // a proxy may serve another broker below another path
const MAX_TARGET_LENGTH = 2000; // proxies and the broker limit the length of a URL

export const hasToken = () => sessionStorage.getItem(TOKEN_KEY) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN_KEY);

export function setToken(token) {
  sessionStorage.setItem(TOKEN_KEY, token);
}

export const pathOf = (route, name) => `${route}/${encodeURIComponent(name)}`;

// A browser would take the names . and .. for folders. nginx decodes %2F, and then turns the name a//b into a/b.
const fitsUrl = target => target.length <= MAX_TARGET_LENGTH && !/^[^?]*(%|\/\.\.?(\?|$))/.test(target);

const unanswered = detail => Object.assign(new Error(`Cannot reach the broker${detail}.`), { isUnanswered: true });

// `node` is the ID of another node of the cluster, which then answers about itself.
export async function call(method, path, body, node = "") {
  if (node || !fitsUrl(path)) return call("POST", "requests", { method, target: path, body: JSON.stringify(body), node });
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  if (body) headers["Content-Type"] = "application/json";
  const options = { method, headers, body: JSON.stringify(body), signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(`api/v1/${path}`, options).catch(() => {
    throw unanswered("");
  });
  const access = response.headers.get("Pybroker-Access");
  if (access) document.body.classList.toggle("read-only", access === "read");
  if (response.ok) return response.status === 204 ? null : response.json();
  const { error } = await response.json().catch(() => ({}));
  if (!error) throw unanswered(`: a proxy answered with HTTP ${response.status}`);
  throw Object.assign(new Error(error), { status: response.status });
}

export function get(path, query, node) {
  return call("GET", query ? `${path}?${new URLSearchParams(query)}` : path, undefined, node);
}

// Return null if the broker has no such thing.
export function find(route, name, node) {
  return get(pathOf(route, name), null, node).catch(error => {
    if (error.status !== 404) throw error;
    return null;
  });
}
