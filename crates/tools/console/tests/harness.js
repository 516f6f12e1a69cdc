// What the tests in Chromium share. Every host name leads to loopback.
//
// With SCREENSHOTS set to a directory, the tests leave pictures there.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { chromium } from "playwright-core";

const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
const serverAddress = process.env.SERVER_ADDRESS ?? "127.0.0.1";
const browser = await chromium.launch({
  executablePath,
  args: ["--disable-gpu", "--no-proxy-server", `--host-resolver-rules=MAP * ${serverAddress}`],
});
const faults = [];

/** A browser of its own. Errors of the page, breaches of its policy and requests to other origins are faults. */
export async function open(link, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1440, height: 860 }, ...options });
  page.setDefaultTimeout(120_000);
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("console", (line) => /Security Policy|Trusted/.test(line.text()) && faults.push(line.text()));
  page.on("request", (request) => new URL(request.url()).origin === new URL(link).origin || faults.push(request.url()));
  await page.goto(link);
  return page;
}

export async function picture(page, name) {
  if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}.png` });
}

/** The row of an application. */
export const application = (page, name) =>
  page.locator("#applications-view tr", { has: page.getByRole("button", { name, exact: true }) });

export const panelShows = (page, text) => page.locator("#panel").getByText(text).first().waitFor();

/** Runs the steps of a test, and fails if a page has had a fault. */
export async function run(steps) {
  try {
    await steps();
    assert.deepEqual(faults, []);
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) {
      console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
    }
    throw error;
  } finally {
    for (const fault of faults) console.error(fault);
    await browser.close();
  }
}
