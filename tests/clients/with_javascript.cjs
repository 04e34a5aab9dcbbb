// Driver for the official JavaScript client.
const { once } = require("node:events");
const fs = require("node:fs");
const readline = require("node:readline");
const { PassThrough, Readable } = require("node:stream");
const { buffer, text } = require("node:stream/consumers");

function steps(k8s) {
  const config = new k8s.KubeConfig();
  config.loadFromDefault();
  const core = config.makeApiClient(k8s.CoreV1Api);
  const objects = k8s.KubernetesObjectApi.makeApiClient(config);
  const namespace = "default";

  async function apply(name, a) {
    const body = { apiVersion: "v1", kind: "ConfigMap", metadata: { name, namespace }, data: { a } };
    return (await objects.patch(body, undefined, undefined, "clients", true, k8s.PatchStrategy.ServerSideApply)).data.a;
  }

  // Resolves to the command's Status once the connection has closed.
  async function exec(script, stdin, stdout, stderr) {
    let status;
    const command = ["sh", "-c", script];
    await once(await new k8s.Exec(config).exec(namespace, "box", "box", command, stdout, stderr, stdin, false, (s) => (status = s)), "close");
    return status;
  }

  async function forward(input, output) {
    await once(await new k8s.PortForward(config).portForward(namespace, "box", [9000], output, process.stderr, input), "close");
  }

  return {
    kubeconfig: async () => (await core.readNamespace({ name: namespace })).status.phase,
    apply: async (name) => `${await apply(name, "1")} ${await apply(name, "2")}`,
    async watch(name) {
      await apply(name, "1");
      const events = new PassThrough({ objectMode: true });
      const [path, query] = ["/api/v1/namespaces/default/configmaps", { fieldSelector: `metadata.name=${name}` }];
      const watch = await new k8s.Watch(config).watch(path, query, (type) => events.write(type), () => events.end());
      const seen = [];
      for await (const type of events) {
        seen.push(type);
        if (type === "ADDED") await apply(name, "2").then(() => core.deleteNamespacedConfigMap({ name, namespace }));
        if (type === "DELETED") watch.abort();
      }
      return seen.join(" ");
    },
    async logs() {
      const output = new PassThrough();
      await new k8s.Log(config).log(namespace, "counter", "counter", output, { follow: true });
      return text(output);
    },
    async exec(_, script) {
      const [stdout, stderr] = [new PassThrough(), new PassThrough()];
      const status = await exec(script, Readable.from(["hello\n"]), stdout, stderr);
      return (await text(stdout)) + (await text(stderr)) + status.details.causes[0].message;
    },
    async latest(_, script) {
      const [stdin, stdout] = [new PassThrough(), new PassThrough()];
      let output = "";
      stdout.on("data", (chunk) => {
        output += chunk;
        if (output.endsWith("30000\n")) stdin.write("\n");
      });
      await exec(script, stdin, stdout, null);
      return output;
    },
    "copy-to": (name) => new k8s.Cp(config).cpToPod(namespace, "box", "box", "source", `/files/${name}`),
    // cpFromPod of version 1.4 compresses the archive and cannot unpack it.
    async "copy-from"(name) {
      await exec("cat /files/source/data", null, fs.createWriteStream(`${name}/data`), null);
    },
    async download() {
      const [input, output] = [new PassThrough(), new PassThrough()];
      input.write("get\n");
      await forward(input, output);
      return buffer(output.end());
    },
    send: (name) => forward(Readable.from([`${name}\n`, fs.readFileSync("source/data")]), new PassThrough()),
  };
}

import("@kubernetes/client-node").then(steps).then(async (perform) => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [step, name, script] = line.split("\t");
    const result = await perform[step](name, script);
    if (result !== undefined) fs.writeFileSync(`${name}/data`, result);
    console.log("done");
  }
});
