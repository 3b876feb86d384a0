// Makes a screenshot small enough for the repository: with a palette, a PNG has a third of its size.

import { crc32, deflateSync } from "node:zlib";
import type { Page } from "playwright-core";

/** Colours that are nearer than this to one of the palette get none of their own, unless they fill an area. */
const LEAST_DISTANCE = 20;
const AREA_PIXELS = 1000;

const channels = (colour: number) => [colour & 255, (colour >> 8) & 255, (colour >> 16) & 255];

function distance(a: number, b: number): number {
  const others = channels(b);
  return Math.hypot(...channels(a).map((value, at) => value - (others[at] ?? 0)));
}

function chunk(kind: string, data: Uint8Array): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(4), Buffer.from(kind), data, Buffer.alloc(4)]);
  bytes.writeUInt32BE(data.length);
  bytes.writeUInt32BE(crc32(bytes.subarray(4, -4)), bytes.length - 4);
  return bytes;
}

/** Returns the picture with at most 256 colours. `page` decodes it. */
export async function withPalette(page: Page, png: Buffer): Promise<Buffer> {
  const { width, height, pixels } = await page.evaluate(async (bytes) => {
    const image = await createImageBitmap(new Blob([new Uint8Array(bytes)]));
    const { width, height } = image;
    const canvas = new OffscreenCanvas(width, height).getContext("2d") as OffscreenCanvasRenderingContext2D;
    canvas.drawImage(image, 0, 0);
    return { width, height, pixels: new Uint32Array(canvas.getImageData(0, 0, width, height).data.buffer) };
  }, new Uint8Array(png));

  const counts = new Map<number, number>();
  for (const colour of pixels) counts.set(colour, (counts.get(colour) ?? 0) + 1);
  const palette: number[] = [];
  const indexes = new Map<number, number>();
  for (const [colour, count] of [...counts].sort((a, b) => b[1] - a[1])) {
    const distances = palette.map((known) => distance(known, colour));
    const nearest = Math.min(...distances);
    const isNew = palette.length < 256 && (nearest >= LEAST_DISTANCE || count >= AREA_PIXELS);
    indexes.set(colour, isNew ? palette.push(colour) - 1 : distances.indexOf(nearest));
  }

  // Each row begins with its filter, which is 0. The header ends with the depth of 8 bits and the type with a palette.
  const rows = Buffer.alloc((width + 1) * height);
  for (const [at, colour] of pixels.entries()) rows[at + Math.floor(at / width) + 1] = indexes.get(colour) ?? 0;
  const header = Buffer.from([0, 0, 0, 0, 0, 0, 0, 0, 8, 3, 0, 0, 0]);
  header.writeUInt32BE(width);
  header.writeUInt32BE(height, 4);
  return Buffer.concat([
    png.subarray(0, 8),
    chunk("IHDR", header),
    chunk("PLTE", Buffer.from(palette.flatMap(channels))),
    chunk("IDAT", deflateSync(rows, { level: 9 })),
    chunk("IEND", Buffer.alloc(0)),
  ]);
}
