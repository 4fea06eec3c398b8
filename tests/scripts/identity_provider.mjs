// A real OpenID Connect provider, which accepts any password. A login is the person's address, "=" and their groups, URL-encoded.
//
//   node identity_provider.mjs PACKAGES PORT SECRET REDIRECT…

import { createRequire } from "node:module";

const [packages, port, secret, ...redirects] = process.argv.slice(2);
const { default: Provider } = await import(createRequire(`${packages}/`).resolve("oidc-provider"));

const provider = new Provider(`http://localhost:${port}`, {
  clients: [{ client_id: "helixflow", client_secret: secret, redirect_uris: redirects }],
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  pkce: { required: () => true },
  findAccount(_, sub) {
    const [, email, groups] = decodeURIComponent(sub).match(/(.*)=(.*)/);
    return { accountId: sub, claims: () => ({ sub, email, email_verified: true, groups: groups.split(",") }) };
  },
});
provider.listen(Number(port), "127.0.0.1");
