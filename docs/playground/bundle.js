// Writes the page and the folder `runtime` to the output: node bundle.js OUTPUT. build.py runs it after pack.js.
import { createHash } from "node:crypto";
import fs from "node:fs";
import { build } from "esbuild";

const output = process.argv[2];

// The folder is named by its content, so that a browser's cache never mixes two builds.
const hash = createHash("sha256");
let bytes = 0;
for (const name of fs.readdirSync("runtime")) {
  const content = fs.readFileSync(`runtime/${name}`);
  hash.update(content);
  if (!name.endsWith(".mjs")) bytes += content.length;
}
const folder = `python-${hash.digest("hex").slice(0, 10)}`;
fs.cpSync("runtime", `${output}/${folder}`, { recursive: true });

const { info } = JSON.parse(fs.readFileSync("node_modules/pyodide/pyodide-lock.json"));
const { metafile } = await build({
  entryPoints: ["page/main.js", "page/worker.js", "page/style.css", "page/index.html"],
  loader: { ".html": "copy" },
  define: { RUNTIME: JSON.stringify({ folder, bytes, lock: { info, packages: {} } }) },
  bundle: true,
  minify: true,
  metafile: true,
  format: "esm",
  outdir: output,
});

const bundled = Object.keys(metafile.inputs).map((path) => path.match(/^node_modules\/((?:@[^/]+\/)?[^/]+)/)?.[1]);
const notices = [...new Set(bundled.filter(Boolean))].map(
  (name) => `${name}\n\n${fs.readFileSync(`node_modules/${name}/LICENSE`, "utf8")}`,
);
const pyodide = JSON.parse(fs.readFileSync("node_modules/pyodide/package.json"));
notices.unshift(
  `Pyodide ${pyodide.version} is under ${pyodide.license}, and contains CPython under the PSF licence: ${pyodide.homepage}`,
  `The licences of the Python packages are in ${folder}/packages.zip.zst.`,
);
fs.writeFileSync(`${output}/licences.txt`, notices.join("\n\n"));
