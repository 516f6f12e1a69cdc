// Takes one step of the test with the official JavaScript client, and prints what it sees.

import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";
import { CoreV1Api, Cp, Exec, KubeConfig, PortForward, Watch } from "@kubernetes/client-node";

const namespace = "clients";

const config = new KubeConfig();
config.loadFromDefault();
const api = config.makeApiClient(CoreV1Api);

async function list() {
  for (const pod of (await api.listNamespacedPod({ namespace })).items) {
    console.log(pod.metadata.name, pod.status.phase);
  }
}

async function watch() {
  const onEvent = async (type, note) => {
    console.log(type, note.data.text);

    if (type === "ADDED") {
      const body = { metadata: { name: "note", labels: note.metadata.labels }, data: { text: "second" } };
      await api.replaceNamespacedConfigMap({ namespace, name: "note", body });
    } else if (type === "MODIFIED") {
      await api.deleteNamespacedConfigMap({ namespace, name: "note" });
    } else {
      request.abort();
    }
  };

  const path = `/api/v1/namespaces/${namespace}/configmaps`;
  const request = await new Watch(config).watch(path, { labelSelector: "app=note" }, onEvent, console.error);
}

async function exec(script) {
  const stdout = new PassThrough();
  const stderr = new PassThrough();
  const { promise: ended, resolve: onEnd } = Promise.withResolvers();

  await new Exec(config).exec(namespace, "web", "main", ["sh", "-c", script], stdout, stderr, null, false, onEnd);

  console.log("stdout:", await text(stdout));
  console.log("stderr:", await text(stderr));
  console.log("status:", (await ended).details.causes.find((cause) => cause.reason === "ExitCode").message);
}

async function portForward() {
  const request = new PassThrough();
  request.write("GET / HTTP/1.0\r\n\r\n");
  await new PortForward(config).portForward(namespace, "web", [8080], process.stdout, process.stderr, request);
}

// Some steps return early, but Node.js runs until their connections have closed.
const steps = {
  list,
  watch,
  exec,
  upload: () => new Cp(config).cpToPod(namespace, "web", "main", "sent", "/files"),
  download: () => new Cp(config).cpFromPod(namespace, "web", "main", "data", "received", "/files"),
  "port-forward": portForward,
};
await steps[process.argv[2]](...process.argv.slice(3));
