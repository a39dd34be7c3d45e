// Regenerates src/proto from the .proto files. Using or testing the client does not need the compiler and its plugin,
// so pinned versions are installed in a temporary directory.
import { execFileSync } from "node:child_process";
import { cpSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { fileURLToPath } from "node:url";

const TOOLS = ["@bufbuild/buf@1.76.0", "@bufbuild/protoc-gen-es@2.13.0", "@bufbuild/protobuf@2.13.0"];

const here = fileURLToPath(new URL(".", import.meta.url));
const dir = mkdtempSync(join(tmpdir(), "quorate-generate-"));
try {
  const run = (program, ...args) =>
    execFileSync(program, args, {
      cwd: dir,
      stdio: "inherit",
      env: {
        ...process.env,
        PATH: join(dir, "node_modules", ".bin") + delimiter + process.env.PATH,
        BUF_CACHE_DIR: join(dir, "cache"),
      },
    });
  writeFileSync(join(dir, "package.json"), "{}");
  run("npm", "install", "--silent", "--ignore-scripts", ...TOOLS);

  const quorate = join(dir, "proto", "quorate", "v1");
  for (const name of ["kv.proto", "lease.proto", "watch.proto"]) {
    cpSync(join(here, "../../proto/proto/quorate/v1", name), join(quorate, name));
  }
  cpSync(join(here, "error_details.proto"), join(dir, "proto", "error_details.proto"));
  cpSync(join(here, "../topology.proto"), join(dir, "proto", "topology.proto"));
  const out = join(here, "src", "proto");
  const plugin = { local: "protoc-gen-es", out, opt: ["target=ts", "import_extension=js"] };
  rmSync(out, { recursive: true, force: true });
  run("buf", "generate", "proto", "--template", JSON.stringify({ version: "v2", plugins: [plugin] }));
} finally {
  rmSync(dir, { recursive: true, force: true });
}
