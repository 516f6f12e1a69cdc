// Uses the published console on a phone. `crates/isopod/tests/system/console.rs` sets the cluster up and runs this:
//
//     KUBECONFIG=FILE node published.js ISOPOD-PROGRAM

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { application, open, panelShows, picture, run } from "./harness.js";

const PHONE = {
  viewport: { width: 390, height: 844 },
  isMobile: true,
  hasTouch: true,
  permissions: ["clipboard-read", "clipboard-write"],
  // Another test shows that Chromium trusts the cluster's private CA.
  ignoreHTTPSErrors: true,
};

const shell = (program, line) => execFileSync(program, line.split(" "), { encoding: "utf8" });
const isopod = (line) => shell(process.argv[2], line);
const kubectl = (line) => shell("kubectl", line);
const newLink = (flags) => JSON.parse(isopod(`console login ${flags} -o json`)).link;
const button = (parent, name) => parent.getByRole("button", { name, exact: true });

/** The UIDs of the namespace's pods that are not being deleted. */
function podsIn(namespace) {
  const { items } = JSON.parse(kubectl(`get pods -n ${namespace} -o json`));
  return items.filter(({ metadata }) => !metadata.deletionTimestamp).map(({ metadata }) => metadata.uid);
}

/** Fails if the page or any of its parts is wider than the phone. */
async function assertFits(page, name) {
  await picture(page, `published-${name}`);
  const wide = await page.evaluate(() => {
    const scrolls = (element) => element === document.documentElement || getComputedStyle(element).overflowX === "auto";
    const all = [...document.querySelectorAll("*")];
    const wide = all.filter((element) => scrolls(element) && element.scrollWidth > Math.min(element.clientWidth, 390));
    return wide.map((element) => `${element.tagName} ${element.id} ${element.className}`);
  });
  assert.deepEqual(wide, [], name);
}

async function assertCopies(page, part, expected) {
  const command = page.locator(`${part} .command`, { has: page.getByText(expected, { exact: true }) }).first();
  await button(command, "Copy").tap();
  await button(command, "Copied").waitFor();
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), expected);
}

/** Goes back to the list, and opens an application. */
async function show(page, name) {
  if (await button(page, "Close").isVisible()) await button(page, "Close").tap();
  await button(application(page, name), name).tap();
  await page.locator("#panel .owner", { hasText: name }).waitFor();
}

/** Presses the button, and then one of the dialog's. */
async function askToRestart(page, answer) {
  await button(page.locator(".owner"), "Restart").tap();
  await assertFits(page, "question");
  await button(page.getByRole("dialog"), answer).tap();
}

async function theListLeadsToTheCauseAndItsLog(page) {
  await application(page, "wiki").locator(".health.broken + small", { hasText: "exits with code 1" }).waitFor();
  await assertFits(page, "list");

  await show(page, "wiki");
  await page.locator("#panel .chain .broken pre", { hasText: "the lock file exists" }).waitFor();
  assert.doesNotMatch(await page.locator("#panel").innerText(), /kubectl logs/);
  await assertFits(page, "cause");

  await button(page, "Show the log").first().tap();
  await page.getByRole("region", { name: "Log" }).waitFor();
  await panelShows(page, "the lock file exists");
  await assertFits(page, "log");
  await page.goBack();
}

async function aRestartAsksFirstRepairsTheFaultAndNamesTheLogin(page) {
  const before = podsIn("home");
  await askToRestart(page, "Cancel");
  assert.equal(await page.locator(".restart").count(), 0);
  assert.doesNotMatch(kubectl("get statefulsets,deployments -n home -o json"), /restartedAt/);

  await askToRestart(page, "Restart");
  await page.locator(".restart.waiting", { hasText: "statefulset/wiki-db: restarting" }).waitFor();
  await page.locator(".restart:not(.waiting)").waitFor();
  assert.match(await page.locator(".restart").innerText(), /^Restarted\..*wiki: Answers/s);
  await page.locator(".owner .health", { hasText: "Answers" }).waitFor();
  await assertFits(page, "restarted");
  await page.locator(".restart time").waitFor();
  await button(page.locator(".restart"), "Dismiss").tap();
  assert.equal(await page.locator(".restart").count(), 0);

  assert.ok(podsIn("home").every((pod) => !before.includes(pod)));
  assert.match(isopod("history -n home wiki"), /isopod-admin \(isopod-console:phone\)/);
  await page.getByRole("tab", { name: "History" }).tap();
  await panelShows(page, "isopod-console:phone");
}

async function aRestartOfAComposeProjectOutlastsThePhone(page) {
  const before = podsIn("blog");
  await show(page, "blog");
  assert.equal(await page.locator(".panel-head h2").textContent(), "web");
  await askToRestart(page, "Restart");
  await page.locator(".restart", { hasText: "db: restarted" }).waitFor();
  await page.reload();

  // The web server is restarted only after its database and its migration.
  const isReplaced = (pods) => pods.length === before.length && pods.every((pod) => !before.includes(pod));
  for (let second = 0; !isReplaced(podsIn("blog")); second++) {
    assert.ok(second < 120, kubectl("get pods -n blog"));
    await page.waitForTimeout(1000);
  }
  assert.match(isopod("history -n blog blog"), /isopod-admin \(isopod-console:phone\)/);
}

/** `changes` are from before the restart, which is no change to undo. */
async function theChangesAreThoseOfTheCommand(page, changes) {
  assert.deepEqual(changesOfBlog(), changes);
  await page.getByRole("tab", { name: "History" }).tap();
  await page.locator(".changes li").first().waitFor();

  const shown = await page.locator(".changes li").evaluateAll((rows) => rows.map((row) => row.dataset.change));
  assert.deepEqual(shown, changes.map(({ id }) => id).reverse());
  await assertCopies(page, ".changes", changes.at(-1).wayBack);
  await assertFits(page, "changes");
}

function changesOfBlog() {
  const changes = JSON.parse(isopod("history -n blog blog --list -o json"));
  return (changes.items ?? changes).map(({ id, summary, wayBack }) => ({ id, summary, wayBack }));
}

async function aNewerVersionIsMarked(page) {
  await button(page, "Close").tap();
  await application(page, "wiki").getByText("Newer version").waitFor();
  await show(page, "wiki");
  await page.locator(".owner summary").tap();
  await panelShows(page, "busybox 1 → 2");
  await assertCopies(page, ".owner", "isopod update -n home");
  await assertFits(page, "versions");
}

async function aStoppedApplicationIsNotRestarted(page) {
  await show(page, "archive");
  await askToRestart(page, "Restart");
  await page.locator(".restart.broken", { hasText: "is stopped" }).waitFor();
}

async function aReadingLoginHasNoButtonAndCannotRestart() {
  const page = await open(newLink("tablet"), { ignoreHTTPSErrors: true });
  await application(page, "wiki").locator(".health.broken + small").waitFor();
  await application(page, "blog").locator(".health.ok").waitFor();
  await picture(page, "published-desktop");
  await button(application(page, "wiki"), "wiki").click();
  await page.locator("#panel .owner", { hasText: "wiki" }).waitFor();
  await page.locator("#panel .chain .broken").waitFor();
  await picture(page, "published-desktop-cause");
  assert.equal(await button(page, "Restart").count(), 0);

  assert.equal(await statusOf(page, "POST", "restart?namespace=home&name=wiki"), 403);
  return page;
}

/** Opens the web server's log from the panel of its database, and leaves it open during `restart`. */
async function anOpenLogFollowsARollout(page, restart) {
  const pods = page.getByLabel("Pod", { exact: true });
  const webPod = () => kubectl("get pods -n home -l app=wiki-web -o jsonpath={.items[0].metadata.name}");
  await page.getByRole("tab", { name: "Logs" }).click();
  await pods.selectOption(webPod());
  await panelShows(page, `I am ${webPod()}`);

  await restart();
  await page.locator(".log .gap", { hasText: "goes on with" }).waitFor();
  const name = (await pods.inputValue()).split("/").at(-1);
  await panelShows(page, `I am ${name}`);
  assert.equal(await page.locator(".log").getByText("I am").count(), 2);
  await picture(page, "published-rollout");
  await page.close();
}

function statusOf(page, method, question) {
  const send = async ([method, question]) =>
    (await fetch(`/api/${question}`, { method, headers: { "x-isopod-console": "1" } })).status;
  return page.evaluate(send, [method, question]);
}

async function aSecondLinkIsIgnoredWithAReason(page) {
  await page.goto(newLink("second"));
  await page.getByText("already has the login phone").waitFor();
  await assertCopies(page, "#notice", "isopod console revoke phone");
  await assertFits(page, "second-link");
}

async function aWithdrawnConsoleShowsNothingMore(page) {
  await application(page, "wiki").waitFor();
  isopod("console withdraw");
  await page.getByRole("alert").getByText("withdrawn").waitFor();
  assert.doesNotMatch(await page.content(), /wiki/);
}

async function aRevokedLoginIsRefused(page) {
  isopod("console revoke phone");
  await page.getByText("isopod console login").waitFor();

  assert.doesNotMatch(await page.content(), /wiki/);
  assert.equal(await statusOf(page, "GET", "applications"), 401);
  assert.equal(await statusOf(page, "POST", "restart?namespace=home&name=wiki"), 401);
  await assertFits(page, "revoked");
}

await run(async () => {
  const changes = changesOfBlog();
  const tablet = await aReadingLoginHasNoButtonAndCannotRestart();

  const page = await open(newLink("phone --allow-restart"), PHONE);
  await theListLeadsToTheCauseAndItsLog(page);
  await anOpenLogFollowsARollout(tablet, () => aRestartAsksFirstRepairsTheFaultAndNamesTheLogin(page));
  await aRestartOfAComposeProjectOutlastsThePhone(page);
  await theChangesAreThoseOfTheCommand(page, changes);
  await aNewerVersionIsMarked(page);
  await aStoppedApplicationIsNotRestarted(page);
  await aSecondLinkIsIgnoredWithAReason(page);
  await aRevokedLoginIsRefused(page);
  await aWithdrawnConsoleShowsNothingMore(await open(newLink("laptop"), PHONE));
});
