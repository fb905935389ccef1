// Returns what is wrong with the page: it is wider than the window, or a text has too little contrast.
() => {
  const wrong = [], pen = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  if (document.documentElement.scrollWidth > innerWidth) wrong.push(`${document.documentElement.scrollWidth} px wide`);
  // The relative luminance of WCAG 2, of colours that are painted over each other.
  function light(colours) {
    for (pen.fillStyle of ["white", ...colours]) pen.fillRect(0, 0, 1, 1);
    const [r, g, b] = [...pen.getImageData(0, 0, 1, 1).data].map(v => v / 255).map(v => v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
  }
  for (const one of document.querySelectorAll("body *")) {
    const text = one.placeholder || [...one.childNodes].filter(n => n.nodeType === Node.TEXT_NODE).map(n => n.data).join("").trim();
    if (!text || !one.checkVisibility()) continue;
    const behind = [], isDrawn = one instanceof SVGElement, style = getComputedStyle(one, one.placeholder ? "::placeholder" : null);
    for (let at = one; at; at = at.parentElement) behind.unshift(getComputedStyle(at).backgroundColor);
    const shape = isDrawn && one.parentElement.querySelector(":scope > :is(rect, polygon):first-child");
    if (shape) behind.push(getComputedStyle(shape).fill);
    const ratio = light([...behind, isDrawn ? style.fill : style.color]) / light(behind);
    if (Math.max(ratio, 1 / ratio) < 4.5) wrong.push(`contrast ${Math.max(ratio, 1 / ratio).toFixed(2)}: ${text}`);
  }
  return wrong;
}
