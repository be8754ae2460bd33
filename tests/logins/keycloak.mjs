// The browser's part of test_keycloak.py: keycloak.mjs CONSOLE_URL. With WARREN_TEST_SHOTS it leaves screenshots there.
import assert from "node:assert/strict";

const { CACHE, CHROMIUM, WARREN_TEST_SHOTS } = process.env;
const { chromium } = await import(`${CACHE}/playwright/node_modules/playwright-core/index.mjs`);
const url = process.argv[2];
const browser = await chromium.launch({
  executablePath: CHROMIUM ?? "/usr/bin/chromium",
  args: ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"],
});
const context = await browser.newContext({ ignoreHTTPSErrors: true });
context.setDefaultTimeout(90_000);
const errors = [];
context.on("weberror", (failure) => errors.push(failure.error()));
const page = await context.newPage();

const shot = (name) =>
  WARREN_TEST_SHOTS && page.screenshot({ path: `${WARREN_TEST_SHOTS}/${name}.png` });
const stored = (tab) => tab.evaluate(() => JSON.parse(sessionStorage.getItem("warren.sign-in")));
const statusWith = async ({ authorization }) =>
  (await fetch(`${url}api/whoami`, { headers: { authorization } })).status;
const button = page.getByRole("button", { name: "Use single sign-on" });

async function signIn(name) {
  await button.click();
  await page.locator("#username").fill(name);
  await page.locator("#password").fill("secret");
  await page.locator("#kc-login").click();
}

try {
  // A link with somebody else's code signs nobody in.
  await page.goto(`${url}js/oidc-oauth/login-callback.html?code=c&state=s`);
  await page.getByText("did not begin in this tab").waitFor();
  assert.equal(await page.getByLabel("Password").count(), 0);

  // The provider's `guest` does not have the tag of the local one.
  await signIn("guest");
  await page.getByText("The user guest may not use this console").waitFor();
  await shot("no-tag");
  await page.getByRole("link", { name: "Sign out at the provider" }).click();
  await button.waitFor();

  await page.goto(`${url}#/exchanges`);
  await signIn("ann");
  await page.getByText("amq.topic").waitFor();
  assert.equal(page.url(), `${url}#/exchanges`);
  await shot("signed-in");

  // Both tabs outlast the first token and the second.
  const other = await context.newPage();
  await other.goto(url);
  await other.getByRole("button", { name: "Sign out" }).waitFor();
  for (let round = 0; round < 2; round += 1) {
    const old = await stored(page);
    while ((await statusWith(old)) === 200) await page.waitForTimeout(200);
    for (const tab of [page, other]) assert.equal(await statusWith(await stored(tab)), 200);
  }

  const last = await stored(page);
  await Promise.all([
    page.waitForEvent("load"),
    page.getByRole("button", { name: "Sign out" }).click(),
  ]);
  assert.equal(await statusWith(last), 401);
  await other.getByText("You have signed out in another tab.").waitFor();
  // The provider asks for the password again.
  await button.click();
  await page.locator("#password").waitFor();
  assert.deepEqual(errors, []);
} finally {
  await shot("last");
  await browser.close();
}
