// Logins with an account of somebody else: there and back in a real browser, with a real issuer.
import assert from 'node:assert/strict';
import { after, afterEach, before, test } from 'node:test';

import { startBroker, until } from './broker.mjs';
import { openTab, startBrowser } from './browser.mjs';
import { SCOPES, startIssuer } from './issuer.mjs';

/** @type {Awaited<ReturnType<typeof startIssuer>>} */
let issuer;
/** @type {Awaited<ReturnType<typeof startBroker>>} */
let broker;
/** @type {import('puppeteer-core').Browser} */
let browser;
/** @type {Awaited<ReturnType<typeof openTab>>} */
let page;

before(async () => {
  issuer = await startIssuer({ seconds: 6 });
  [broker, browser] = await Promise.all([
    startBroker(
      `auth_backends.1 = oauth2
auth_backends.2 = internal
auth_oauth2.resource_server_id = rabbitmq
auth_oauth2.issuer = ${issuer.issuer}
management.oauth_enabled = true
management.oauth_client_id = page
management.oauth_scopes = openid ${SCOPES}`,
    ),
    startBrowser(),
  ]);
  issuer.know(broker.url);
  page = await openTab(browser, `${broker.url}#/queues`);
});

after(async () => {
  await browser?.close();
  await broker?.stop();
  issuer?.stop();
});

afterEach(async (context) => {
  const complaints = page.complaints.splice(0);
  // @ts-ignore: `passed` is younger than some types
  if (context.passed === false || complaints.length) console.log(`# picture: ${await page.picture(context.name)}`);
  assert.deepEqual(complaints, []);
});

test('an_account_of_an_issuer_leads_to_the_page_that_was_wanted', async () => {
  await page.sees('Log in with rabbitmq');
  assert.equal(await page.tab.$('input[type=password]'), null, 'names and passwords are off');
  await page.click('Log in with rabbitmq');
  await page.tab.locator('input[name=login]').fill('anna');
  await page.tab.locator('input[name=password]').fill('any');
  await page.tab.locator('button[type=submit]').click();
  await page.sees('Authorize');
  await page.tab.locator('button[type=submit]').click();
  await page.sees('Queues', 'h1');
  await page.sees('anna', '.who');
  assert.equal(page.tab.url(), `${broker.url}#/queues`, 'the code is not in the history');
});

test('a_token_is_renewed_while_somebody_looks', async () => {
  const login = () => page.tab.evaluate(() => JSON.parse(sessionStorage.getItem('warrenmq.session') ?? '{}').authorization);
  const first = await login();
  await until('another token', async () => (await login()) !== first);
  await page.go('#/connections');
  await page.sees('Connections', 'h1');
});

test('a_login_that_somebody_else_began_is_refused', async () => {
  const context = await browser.createBrowserContext();
  const other = await openTab(/** @type {any} */ (context), `${broker.url}js/oidc-oauth/login-callback.html?code=stolen&state=x`);
  await other.sees('This login was not started from this browser.');
  await context.close();
});

test('a_logout_ends_the_session_at_the_issuer_too', async () => {
  await page.click('Log out');
  await page.tab.waitForFunction((from) => location.href.startsWith(from), {}, issuer.issuer);
  await page.click('Yes, sign me out');
  await page.sees('Log in with rabbitmq');
  assert.equal(await page.tab.evaluate(() => sessionStorage.length), 0);
});
