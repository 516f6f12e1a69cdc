// Uses the console in headless Chromium. `crates/isopod/tests/system/console.rs` sets the cluster up and runs this:
//
//     node browser.js LINK-OF-THE-ADMINISTRATOR LINK-OF-A-LIMITED-USER KUBECONFIG

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { application, open, panelShows, picture, run } from "./harness.js";

const [adminLink, limitedLink, kubeconfig] = process.argv.slice(2);
const SHOP = "console-shop";
const MARKUP = "<img src=x onerror=alert(1)>";

const kubectl = (...words) => execFileSync("kubectl", ["--kubeconfig", kubeconfig, "-n", SHOP, ...words]);

const box = (page, key, more = "") => page.locator(`#map [data-key="${key}"]${more}`);
const focused = (page) => page.evaluate(() => document.activeElement.dataset.key);

async function aReadyApplicationThatAnswersWithAnErrorIsBroken(page) {
  await page.getByLabel("Namespace").selectOption(SHOP);
  const blog = application(page, "blog");
  await blog.locator(".health.broken + small", { hasText: "with 500" }).waitFor();
  assert.match(await blog.getByRole("link").getAttribute("href"), /^http:\/\/.+:3\d{4}\/$/);
  assert.match(await blog.textContent(), /Helm.*(just now|ago)isopod-admin.*no data/);
  await application(page, "web").getByText("backups are off").waitFor();
  await application(page, "web").getByText(/CPU$/).waitFor();
  await picture(page, "applications");

  await blog.getByRole("button").click();
  await box(page, `Deployment/${SHOP}/wordpress`, ".broken[aria-pressed=true]").waitFor();
  await page.locator("#panel .chain .broken").waitFor();
  await page.locator("#panel .owner", { hasText: "blog" }).waitFor();
  assert.equal(await page.getByRole("button", { name: "Restart" }).count(), 0);
  await page.keyboard.press("Escape");
}

async function theFilterFindsWhatARowShowsAndObeysTheKeyboard(page) {
  const rows = page.locator("#applications-view tbody tr");
  await page.keyboard.press("a");
  await page.keyboard.press("/");
  await page.keyboard.type(`${SHOP} Example.test`);
  assert.equal(await rows.count(), 1);
  await page.keyboard.press("ArrowDown");
  assert.equal(await focused(page), `Application/${SHOP}/web`);

  await page.keyboard.press("ArrowUp");
  await page.keyboard.press("Escape");
  assert.ok((await rows.count()) > 1);
  await page.keyboard.press("/");
  await page.keyboard.type("helm");
  await page.keyboard.press("Enter");
  await page.locator("#panel .owner", { hasText: "blog" }).waitFor();

  await page.keyboard.press("/");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
}

async function aPhoneShowsApplicationsAndWorkloadsWithoutScrollingSideways(page) {
  const desktop = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 844 });
  const isInSight = (element) => element.getBoundingClientRect().right <= 390;

  await page.keyboard.press("a");
  assert.ok(await application(page, "web").locator("td").last().evaluate(isInSight));
  await picture(page, "phone-applications");

  await page.keyboard.press("m");
  await page.locator("#map .narrow").waitFor();
  assert.ok(await box(page, `Deployment/${SHOP}/wordpress`).evaluate(isInSight));
  await picture(page, "phone-map");

  await page.locator("#panel .fold").click();
  assert.ok((await page.locator("#panel .panel-body").boundingBox()).height > 500);
  await picture(page, "phone-problems");
  await page.locator("#panel .fold").click();
  assert.ok(await page.locator("#panel .problems").isHidden());
  await page.setViewportSize(desktop);
}

async function aPhoneShowsTheCauseFirst(page) {
  const desktop = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 844 });

  const isNextToTheTabs = () => {
    const cause = document.querySelector("#panel .chain .broken").getBoundingClientRect();
    return cause.top - document.querySelector("#panel .tabs").getBoundingClientRect().bottom < 30 && cause.top < 744;
  };
  assert.ok(await page.evaluate(isNextToTheTabs));
  assert.ok(await page.locator("#nodes").isHidden());
  await picture(page, "phone-why");
  await page.setViewportSize(desktop);
}

async function brokenLinksAreRedUntilTheyAreRepaired(page) {
  await box(page, `Deployment/${SHOP}/web`, ".ok").waitFor();
  await box(page, `Service/${SHOP}/absent`, ".missing").waitFor();
  await page.locator("#map path.broken").first().waitFor({ state: "attached" });
  kubectl("set", "selector", "service/web", "app=wbe");
  await box(page, `Service/${SHOP}/web`, ".broken").click();
  await page.locator("#panel .chain .broken", { hasText: "wbe" }).waitFor();
  await picture(page, "why");
  await aPhoneShowsTheCauseFirst(page);
  kubectl("set", "selector", "service/web", "app=web");
  await box(page, `Service/${SHOP}/web`, ".ok").waitFor();
}

async function theKeyboardReachesHistoryLogsAndUsage(page) {
  await page.keyboard.press("2");
  await page.locator("#panel ins", { hasText: "wbe" }).waitFor();
  await page.locator("#panel summary", { hasText: "Manifest" }).first().click();
  await panelShows(page, "kind: Service");
  await picture(page, "history");
  await page.keyboard.press("m");
  await page.keyboard.press("ArrowRight");
  assert.equal(await focused(page), `Deployment/${SHOP}/web`);
  await page.keyboard.press("ArrowRight");
  await page.keyboard.press("Enter");
  await panelShows(page, `Pod in ${SHOP}`);
  await page.keyboard.press("3");
  await panelShows(page, MARKUP);
  await theLogIsWideAndSearchable(page);
  await page.keyboard.press("4");
  await page.getByRole("img", { name: "Memory over time" }).waitFor();
  await picture(page, "usage");
  await page.keyboard.press("Escape");
  await page.locator("#panel .problems").waitFor();
}

async function theLogIsWideAndSearchable(page) {
  const log = page.getByRole("region", { name: "Log" });
  await log.getByText("started").waitFor();
  assert.ok((await log.boundingBox()).width > 1300);

  // Several of these characters are shortcuts, and one has a meaning in regular expressions.
  await page.keyboard.press("/");
  await page.keyboard.type("ALERt(1");
  await panelShows(page, "1 of 2 lines");
  assert.equal(await log.locator("div:not(.gap)").textContent(), MARKUP);
  await log.locator("mark").getByText("alert(1", { exact: true }).waitFor();
  await picture(page, "logs");

  await page.getByLabel("Search the log").fill("0 cause");
  await log.locator("mark").getByText("0 cause").waitFor();
  await log.getByRole("button", { name: /more characters/ }).click();
  assert.match(await log.textContent(), /started 0{4500} cause/);
  await page.getByLabel("Search the log").focus();

  await page.keyboard.press("Enter");
  await page.keyboard.press("w");
  assert.ok(await page.locator("#map").isVisible());
}

async function aWorkloadShowsItsSiteImageAndManifest(page) {
  const image = String(kubectl("get", "deployment/web", "-o", "jsonpath={..image}"));
  const card = box(page, `Deployment/${SHOP}/web`);
  assert.equal(await card.locator(".version").textContent(), image.split(":").at(-1));
  await card.click();
  await panelShows(page, image);
  assert.equal(await page.locator("#panel a").getAttribute("href"), "http://shop.example.test/");

  await page.keyboard.press("5");
  await panelShows(page, "claimName: files");
  await picture(page, "manifest");
}

async function aVolumeShowsItsOwnUseAndItsBackup(page) {
  await page.locator("#nodes .meter", { hasText: "Disk" }).first().waitFor();
  await page.locator("#panel .facts").getByRole("button", { name: "files" }).click();
  const row = await page.getByRole("row", { name: /files.*MiB of/ }).textContent();
  assert.match(row, /Deployment web3(\.\d+)? MiB of 10 MiB.*backups are off/);
  await page
    .getByRole("row", { name: /pods.*free of/ })
    .first()
    .waitFor();
  await picture(page, "storage");
}

async function aFailedJobComesFirstAndHasItsLastLines(page) {
  await page.keyboard.press("m");
  assert.match(await page.locator("#cluster").textContent(), / on this machine| at https:/);
  const job = box(page, `Job/${SHOP}/dump`, ".broken");
  await job.click();
  assert.ok((await job.boundingBox()).y < (await box(page, `CronJob/${SHOP}/archive`).boundingBox()).y);

  await page.keyboard.press("1");
  await page.locator("#panel .chain pre", { hasText: "error 6789" }).waitFor();
  await picture(page, "failed-job");
  await page.keyboard.press("3");
  await panelShows(page, "Its node has kept these last lines");
  await page.getByRole("region", { name: "Log" }).getByText("error 6789").waitFor();
  await picture(page, "last-lines");
  await page.keyboard.press("Escape");
}

/** The week is played; the restart and the change are real. */
async function aRestartIsListedAndMarkedInTheCharts(page) {
  const point = (n) => ({
    time: new Date(Date.now() - (672 - n) * 15 * 60_000).toISOString(),
    cpu: 20 + (n % 96),
    memory: (30 + (n % 200)) * 2 ** 20,
    volumes: { files: n * 2 ** 20 },
  });
  const usage = Array.from({ length: 672 }, (_, n) => point(n)).toSpliced(300, 50);
  await page.route("**/api/evidence?*", (route) => route.fulfill({ json: { failures: [], usage, gaps: [] } }));

  await panelShows(page, "A container exited with code 3");
  await picture(page, "problems");
  await box(page, `Pod/${SHOP}/once`, ".warning").click();
  await page.keyboard.press("4");
  await page.getByLabel("Period").selectOption("Last 7 days");
  const chart = page.getByRole("img", { name: "Volume files over time" });
  for (const mark of [".mark-restart", ".mark-change"]) await chart.locator(mark).first().waitFor();
  assert.equal(await chart.locator("polyline").count(), 2);
  await picture(page, "week");
}

async function theTimelineCanBeSearchedAndTurnedBack(page) {
  const timeline = page.locator("#timeline-view");
  await page.keyboard.press("/");
  await page.keyboard.type("service ONERROR");
  await timeline.getByText(/^1 of the newest/).waitFor();
  await timeline.getByLabel("Until").fill("2020-01-01T00:00");
  await timeline.getByText("No entries").waitFor();
}

async function aSecretsValuesDoNotReachTheBrowser(page) {
  kubectl("create", "secret", "generic", "login", "--save-config", "--from-literal=password=sesame");
  const answer = page.waitForResponse(/api\/manifest\?kind=Secret/);
  await page.goto(new URL(`#namespace=${SHOP}&selected=Secret/${SHOP}/login&tab=Manifest`, page.url()).href);
  assert.doesNotMatch(await (await answer).text(), new RegExp(`sesame|${btoa("sesame")}`));
  await panelShows(page, /password: .?\(hidden\)/);
  await page.keyboard.press("Escape");
}

async function theTimelineIsLiveAndShowsMarkupAsText(page) {
  await page.keyboard.press("t");
  kubectl("annotate", "service/web", `note=${MARKUP}`);
  await page.locator("#timeline-view ins", { hasText: MARKUP }).waitFor();
  assert.equal(await page.locator("main img").count(), 0);
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.getByLabel("Switch between light and dark").click();
  assert.notEqual(await background(), light);
  await picture(page, "timeline");
}

/** The pods are played: a cluster that ran them would not fit the test's machine. */
async function fiveThousandPodsTakeFewElements(page) {
  const name = (n) => `app-${String(n).padStart(3, "0")}`;
  const all = (kind, count, item) => ({ kind, all: Array.from({ length: count }, (_, n) => item(n)) });
  const lines = [
    { kinds: ["Service", "Deployment", "Pod", "Node"] },
    all("Node", 50, (n) => ({ key: `Node//n${n}`, detail: "Ready" })),
    all("Service", 500, (n) => ({ key: `Service/big/${name(n)}`, detail: ":80", selector: { app: name(n) } })),
    all("Deployment", 500, (n) => ({ key: `Deployment/big/${name(n)}`, detail: "10/10 ready" })),
    all("Pod", 5000, (n) => ({
      key: `Pod/big/pod-${n}`,
      detail: "Running",
      owner: `Deployment/big/${name(n % 500)}`,
      labels: { app: name(n % 500) },
      node: `n${n % 50}`,
    })),
  ];
  await page.route("**/api/map?*", (route) => route.fulfill({ body: lines.map((l) => JSON.stringify(l)).join("\n") }));
  await page.getByLabel("Namespace").selectOption("");
  await page.getByRole("button", { name: "Map" }).click();
  await box(page, "Service/big/app-000").focus();
  await page.keyboard.press("End");
  assert.match(await focused(page), /^Pod\/big\/pod-\d*[49]99$/);
  assert.ok((await page.locator("#map *").count()) < 1000);
  await picture(page, "large");
  await page.keyboard.press("/");
  await page.keyboard.type("pod-4321");
  await box(page, "Deployment/big/app-321").waitFor();
  assert.equal(await page.locator("#map .card").count(), 2);
}

async function aLimitedUserLearnsNothingOfAnotherNamespace() {
  const page = await open(limitedLink);
  await application(page, "web").waitFor();
  assert.doesNotMatch(await page.content(), /vault|kube-system/);
  await page.keyboard.press("m");
  await box(page, `Deployment/${SHOP}/web`).waitFor();
  await page.locator("#panel .problems li").first().waitFor();
  assert.doesNotMatch(await page.content(), /vault|kube-system/);
  const answers = await page.evaluate(async () => {
    const { ask, lines } = await import("./api.js");
    const questions = "cluster applications verdicts problems usage history sites disks volumes".split(" ");
    const answers = [];
    for (const namespace of ["", "console-vault"]) {
      for (const question of questions) {
        answers.push(await ask(question, { namespace }).catch((error) => error.message));
      }
      const map = lines("map", { namespace }, new AbortController().signal);
      for await (const batch of map) {
        if (batch.length && answers.push(batch)) break;
      }
    }
    return JSON.stringify(answers);
  });
  assert.doesNotMatch(answers, /vault-keeper|kube-system\//);
  assert.match(answers, /\\"kinds\\":\[\]/);
  for (const question of ["logs", "why", "history", "manifest", "evidence"]) {
    const about = (name) =>
      page.evaluate(
        async ([question, name]) => {
          const { ask } = await import("./api.js");
          const object = question === "logs" ? { pod: name } : { kind: "Pod", name };
          const answer = await ask(question, { namespace: "console-vault", ...object }).catch((error) => error.message);
          return JSON.stringify(answer).replaceAll(name, "NAME");
        },
        [question, name],
      );
    assert.equal(await about("vault-keeper"), await about("no-such-pod"));
  }
  await page.close();
}

await run(async () => {
  const page = await open(adminLink);
  await aReadyApplicationThatAnswersWithAnErrorIsBroken(page);
  await theFilterFindsWhatARowShowsAndObeysTheKeyboard(page);
  await aPhoneShowsApplicationsAndWorkloadsWithoutScrollingSideways(page);
  await brokenLinksAreRedUntilTheyAreRepaired(page);
  await theKeyboardReachesHistoryLogsAndUsage(page);
  await aWorkloadShowsItsSiteImageAndManifest(page);
  await aVolumeShowsItsOwnUseAndItsBackup(page);
  await aFailedJobComesFirstAndHasItsLastLines(page);
  await aRestartIsListedAndMarkedInTheCharts(page);
  await aSecretsValuesDoNotReachTheBrowser(page);
  await theTimelineIsLiveAndShowsMarkupAsText(page);
  await theTimelineCanBeSearchedAndTurnedBack(page);
  await fiveThousandPodsTakeFewElements(page);
  await page.close();
  await aLimitedUserLearnsNothingOfAnotherNamespace();
  const late = await open(adminLink);
  await late.getByRole("alert").getByText("Open the link").waitFor();
});
