import { parsers, printers } from "prettier/plugins/markdown";

// Prettier pads a table's cells to the widest one, so that one edit changes every row. With
// `proseWrap: "never"` it also lays the table out unpadded, and breaking the group selects that.
function print(path, options, ...rest) {
  if (path.node.type !== "table") {
    return printers.mdast.print(path, options, ...rest);
  }

  const [start, layouts] = printers.mdast.print(path, { ...options, proseWrap: "never" }, ...rest);
  return [start, { ...layouts, break: true }];
}

export default {
  printWidth: 100,
  proseWrap: "always",
  embeddedLanguageFormatting: "off",
  plugins: [{ parsers, printers: { mdast: { ...printers.mdast, print } } }],
};
