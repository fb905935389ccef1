// Runs bridge.py under Pyodide. The build defines RUNTIME.
const base = new URL(`${RUNTIME.folder}/`, location.href).href;
const UNPACK = `
import io, pathlib, sys, zipfile
from compression import zstd

zipfile.ZipFile(io.BytesIO(zstd.decompress(pathlib.Path("/packages.zip.zst").read_bytes()))).extractall("/packages")
sys.path = ["/packages", "/packages/stdlib.zip", *filter(None, sys.path)]  # Without the working folder.
`;
const plainFetch = fetch;
let loadedBytes = 0;

async function countBytes(response) {
  const reader = response.body.getReader();
  for (let chunk; !(chunk = await reader.read()).done; ) {
    loadedBytes += chunk.value.length;
    postMessage({ progress: loadedBytes / RUNTIME.bytes });
  }
}

function fail(error) {
  postMessage({ failure: error.message });
}

// Pyodide reports no progress, and only logs some failed downloads.
globalThis.fetch = async (url, options) => {
  try {
    const response = await plainFetch(url, options);
    if (!response.ok) throw new Error(`HTTP ${response.status} for ${url}`);
    countBytes(response.clone()).catch(fail);
    return response;
  } catch (error) {
    fail(error);
    throw error;
  }
};

async function start() {
  const packages = fetch(`${base}packages.zip.zst`).then((response) => response.arrayBuffer());
  const { loadPyodide } = await import(`${base}pyodide.mjs`);
  const python = await loadPyodide({ indexURL: base, lockFileContents: RUNTIME.lock });
  python.FS.writeFile("/packages.zip.zst", new Uint8Array(await packages));
  python.runPython(UNPACK);
  return python.pyimport("bridge").start();
}

const started = start();
started.then(() => postMessage({ isReady: true }), fail);

onmessage = async ({ data }) => {
  const playground = await started;
  try {
    postMessage({ response: playground.handle(data) });
  } catch (error) {
    console.error(error);
    fail(new Error(error.message.trim().split("\n").at(-1)));
  }
};
