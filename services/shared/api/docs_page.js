// Starts Swagger UI, and adapts it so that a newcomer can place an order without copying anything.
const { own, other, localPort } = document.body.dataset;
const KEY_PLACEHOLDER = "generated-by-this-page";
const FIRST_SECTION = "Start here";
const FIRST_STEPS = ["register", "sign_in", "read_user", "place_order", "read_order_total", "pay_order", "read_order"];

const lookUp = (path) => path.reduce((node, name) => node?.[name], spec);
const randomHex = () => crypto.getRandomValues(new BigUint64Array(2)).reduce((hex, n) => hex + n.toString(16), "");
const authorize = (value) =>
  ui.authActions.authorize({ token: { value, schema: ui.specSelectors.securityDefinitions().get("token") } });

// Return the other service's page in the layouts of deploy/ and of a local shop, or null in any other.
function findOtherPage() {
  const url = new URL(location.pathname, location.origin);
  if (url.pathname === `/api/${own}/docs`) url.pathname = `/api/${other}/docs`;
  else if (url.hostname.startsWith(`${own}.`)) url.hostname = url.hostname.replace(own, other);
  else if (localPort && ["127.0.0.1", "localhost"].includes(url.hostname)) url.port = localPort;
  else return null;
  return url;
}

// The linked tabs pass the access token in a message, because a URL would end up in the browser's history.
const otherPage = findOtherPage();
let otherTab = opener;
let accessToken;
const greetOtherTab = () => otherPage && otherTab?.postMessage({ from: own, accessToken }, otherPage.origin);
addEventListener("message", ({ origin, source, data }) => {
  if (origin !== otherPage?.origin || data?.from !== other) return;
  otherTab = source;
  if (data.accessToken) authorize(data.accessToken);
  else if (accessToken) greetOtherTab();
});
function openOtherTab(event) {
  event.preventDefault();
  open(otherPage, other); // unlike a link, this also sets `opener` in a tab that is already open
}
if (otherPage) Object.assign(document.links[0], { href: otherPage, hidden: false, onclick: openOtherTab });
window.name = own;

// Replace the placeholder key with a random one, which is repeated only for an identical request.
const keys = {};
function generateKey(request) {
  if (request.headers["Idempotency-Key"] === KEY_PLACEHOLDER) {
    request.headers["Idempotency-Key"] = keys[`${request.method} ${request.url} ${request.body}`] ??= randomHex();
  }
  return request;
}

// Give Swagger UI only an outline of the document, because it is slow to parse. `resolve` supplies the details.
// Each tab gets its own example account, because anyone could sign in to one with the published password.
let spec;
function loadDocument(response) {
  if (!response.body?.openapi) return response;
  const { email, password } = response.body.components.schemas.Registration?.properties ?? {};
  const ownExamples = new Map([
    [email?.examples[0], (sessionStorage.exampleEmail ??= `ada-${randomHex().slice(-8)}@example.com`)],
    [password?.examples[0], (sessionStorage.examplePassword ??= randomHex())],
  ]);
  spec = email ? JSON.parse(response.text, (_, value) => ownExamples.get(value) ?? value) : response.body;
  response.text = JSON.stringify(spec, (name, value) => (["responses", "properties"].includes(name) ? {} : value));
  return response;
}

// Inline the references in part of the document. Swagger UI's resolver converts all of it, which takes many seconds.
function resolve(node) {
  if (Array.isArray(node)) return node.map(resolve);
  if (!node || typeof node !== "object") return node;
  const { $ref, ...fields } = node;
  if ($ref) return resolve({ ...lookUp($ref.split("/").slice(1)), ...fields });
  if (fields.name === "Idempotency-Key") fields.example = KEY_PLACEHOLDER;
  return Object.fromEntries(Object.entries(fields).map(([name, value]) => [name, resolve(value)]));
}

// The links reload the other tab, so each tab keeps the tokens and ids that it has received until it is closed.
const created = JSON.parse(sessionStorage.getItem(own) ?? "{}");
function remember(path, method, { status, body }) {
  const { id, account_token, access_token } = body ?? {};
  if (!account_token && !(status === 201 && id)) return;
  delete created[path]; // keep them in the order of their arrival
  created[path] = [path, method, { status, body: { id, account_token, access_token } }];
  sessionStorage.setItem(own, JSON.stringify(created));
  useResponse(...created[path]);
}

// Use the tokens of a new session, and fill in a new record's id wherever it is needed.
function useResponse(path, method, { status, body }) {
  if (body.account_token) {
    authorize(body.account_token);
    accessToken = body.access_token;
    greetOtherTab();
  }
  if (status !== 201 || !body.id) return;
  const { links = {} } = spec.paths[path][method].responses[status];
  for (const entry of ui.specSelectors.operations()) {
    const { operationId, parameters } = entry.get("operation").toObject();
    if (links[operationId]?.parameters.id === "$response.body#/id" || entry.get("path").startsWith(`${path}/{id}`)) {
      const parameter = parameters.find((candidate) => candidate.get("name") === "id");
      ui.specActions.changeParamByIdentity([entry.get("path"), entry.get("method")], parameter, `${body.id}`);
    }
  }
}

function search(sections, query) {
  const words = query.toLowerCase().split(/\s+/);
  const matches = (entry) => {
    const { operationId, summary, tags } = entry.get("operation").toObject();
    const text = [entry.get("method"), entry.get("path"), operationId, summary, ...tags].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };
  return sections
    .map((section) => section.update("operations", (entries) => entries.filter(matches)))
    .filter((section) => section.get("operations").size);
}

function firstSteps({ Im, specSelectors }) {
  const byId = specSelectors.operations().toMap().mapKeys((_, entry) => entry.getIn(["operation", "operationId"]));
  return Im.List(FIRST_STEPS.map((id) => byId.get(id)).filter(Boolean));
}

function plugin(system) {
  const section = (name, operations) => system.Im.OrderedMap({ [name]: system.Im.Map({ operations }) });
  const isSearching = () => Boolean(system.layoutSelectors.currentFilter());
  return {
    fn: {
      opsFilter: search,
      resolveSubtree: async (_, path) => ({ spec: resolve(lookUp(path)), errors: [] }),
    },
    components: {
      FilterContainer: () => system.React.createElement("input", {
        type: "search",
        placeholder: "Search by path, summary or section",
        onChange: (event) => system.layoutActions.updateFilter(event.target.value),
      }),
    },
    statePlugins: {
      layout: {
        wrapSelectors: {
          isShown: (original) => (_, key, byDefault) =>
            original(key, key[0] === "operations-tag" ? isSearching() || key[1] === FIRST_SECTION : byDefault),
        },
      },
      spec: {
        wrapSelectors: {
          taggedOperations: (original) => () => {
            if (!isSearching()) return section(FIRST_SECTION, firstSteps(system)).concat(original());
            return original().size ? original() : section("No matches", system.Im.List());
          },
        },
        wrapActions: {
          setResponse: (original) => (...args) => {
            original(...args);
            remember(...args);
          },
        },
      },
    },
  };
}

const ui = SwaggerUIBundle({
  url: new URL("openapi.json", location).href,
  dom_id: "#page",
  deepLinking: true,
  defaultModelsExpandDepth: 0,
  displayRequestDuration: true,
  persistAuthorization: true,
  tryItOutEnabled: true,
  validatorUrl: null,
  plugins: [plugin],
  requestInterceptor: generateKey,
  responseInterceptor: loadDocument,
  onComplete() {
    for (const response of Object.values(created)) useResponse(...response);
    greetOtherTab();
  },
});
