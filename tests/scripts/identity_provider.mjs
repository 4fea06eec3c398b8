// A real OpenID Connect provider, which accepts any password. A login is the person's address, URL-encoded.
// A call of /membership?email=ADDRESS&groups=GROUP,… sets their groups, so that an account can leave one.
//
//   node identity_provider.mjs PACKAGES PORT SECRET REDIRECT…

import { createRequire } from "node:module";

const [packages, port, secret, ...redirects] = process.argv.slice(2);
const { default: Provider } = await import(createRequire(`${packages}/`).resolve("oidc-provider"));

const groupsByEmail = new Map();

const provider = new Provider(`http://localhost:${port}`, {
  clients: [{ client_id: "helixflow", client_secret: secret, redirect_uris: redirects }],
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  pkce: { required: () => true },
  findAccount(_, sub) {
    const email = decodeURIComponent(sub);
    return { accountId: sub, claims: () => ({ sub, email, email_verified: true, groups: groupsByEmail.get(email) }) };
  },
});

provider.use(async (context, next) => {
  if (context.path !== "/membership") {
    await next();
    return;
  }

  groupsByEmail.set(context.query.email, context.query.groups.split(","));
  context.status = 204;
});

provider.listen(Number(port), "127.0.0.1");
