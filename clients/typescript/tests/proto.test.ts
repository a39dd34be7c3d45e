// Checks that src/proto matches the .proto files.
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { type DescField, type DescFile, type DescMessage, ScalarType } from "@bufbuild/protobuf";
import protobuf from "protobufjs";
import { file_error_details } from "../src/proto/error_details_pb.js";
import { file_quorate_v1_kv } from "../src/proto/quorate/v1/kv_pb.js";
import { file_quorate_v1_lease } from "../src/proto/quorate/v1/lease_pb.js";
import { file_quorate_v1_watch } from "../src/proto/quorate/v1/watch_pb.js";
import { file_topology } from "../src/proto/topology_pb.js";

/** Describes a .proto file with one line per field, enum value and method. */
function linesOf(part: protobuf.ReflectionObject): string[] {
  const name = part.fullName.slice(1);
  if (part instanceof protobuf.Enum) {
    return Object.entries(part.values).map(([value, number]) => `${name}: ${value} = ${number}`);
  }
  if (part instanceof protobuf.Method) {
    const stream = (item: boolean | undefined) => (item ? "stream " : "");
    const [input, output] = [part.resolvedRequestType!, part.resolvedResponseType!].map((item) => item.fullName.slice(1));
    return [`${name}: ${stream(part.requestStream)}${input} to ${stream(part.responseStream)}${output}`];
  }
  if (part instanceof protobuf.Field) {
    const type = part.resolvedType?.fullName.slice(1) ?? part.type;
    const label = part instanceof protobuf.MapField ? `map of ${part.keyType} to ` : part.repeated ? "repeated " : "";
    // An optional field is the only member of a synthetic oneof.
    const group = part.partOf && !part.options?.proto3_optional ? `, in ${part.partOf.name}` : "";
    return [`${name}: ${label}${type} = ${part.id}${group}`];
  }
  const fields = part instanceof protobuf.Type ? part.fieldsArray : [];
  const methods = part instanceof protobuf.Service ? part.methodsArray : [];
  const nested = part instanceof protobuf.Namespace ? part.nestedArray : [];
  return [...fields, ...methods, ...nested].flatMap(linesOf);
}

/** Describes generated code in the same format. */
function linesOfFile(file: DescFile): string[] {
  const enumsOf = (part: DescFile | DescMessage): string[] => [
    ...(part.kind === "file" ? part.enums : part.nestedEnums).flatMap((item) =>
      item.values.map((value) => `${item.typeName}: ${value.name} = ${value.number}`),
    ),
    ...(part.kind === "file" ? part.messages : part.nestedMessages).flatMap(enumsOf),
  ];
  const fieldsOf = (message: DescMessage): string[] => [
    ...message.fields.map((item) => `${message.typeName}.${item.name}: ${typeOf(item)} = ${item.number}${groupOf(item)}`),
    ...message.nestedMessages.flatMap(fieldsOf),
  ];
  const methods = file.services.flatMap((service) =>
    service.methods.map(({ name, methodKind, input, output }) => {
      const [sent, received] = [/client|bidi/, /server|bidi/].map((item) => (item.test(methodKind) ? "stream " : ""));
      return `${service.typeName}.${name}: ${sent}${input.typeName} to ${received}${output.typeName}`;
    }),
  );
  return [...enumsOf(file), ...file.messages.flatMap(fieldsOf), ...methods];
}

function typeOf(field: DescField): string {
  const type = field.message?.typeName ?? field.enum?.typeName ?? ScalarType[field.scalar!].toLowerCase();
  if (field.fieldKind === "map") return `map of ${ScalarType[field.mapKey].toLowerCase()} to ${type}`;
  return field.fieldKind === "list" ? `repeated ${type}` : type;
}

const groupOf = (field: DescField): string => (field.oneof ? `, in ${field.oneof.name}` : "");

test("generated code matches the proto files", () => {
  const root = new protobuf.Root();
  const dir = fileURLToPath(new URL("../../../../proto/proto/", import.meta.url));
  root.resolvePath = (_, path) => (path.startsWith("quorate/") ? dir + path : path);
  const own = fileURLToPath(new URL("../../error_details.proto", import.meta.url));
  const topology = fileURLToPath(new URL("../../../topology.proto", import.meta.url));
  const names = ["kv", "lease", "watch"].map((item) => `quorate/v1/${item}.proto`);
  root.loadSync([...names, own, topology], { keepCase: true }).resolveAll();
  const files = [file_quorate_v1_kv, file_quorate_v1_lease, file_quorate_v1_watch, file_error_details, file_topology];
  const generated = files.flatMap(linesOfFile);
  assert.ok(generated.length > 300, `${generated.length} lines`);
  assert.deepEqual(generated.sort(), linesOf(root).sort(), "run `npm run generate`");
});
