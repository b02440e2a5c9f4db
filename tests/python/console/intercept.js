// Runs before the console in every tab of the tests, and lets them hold or replace chosen responses; see browser.py.
{
  const realFetch = window.fetch;
  window.intercept = { rules: [], held: [], requests: [] };
  window.fetch = async (url, options = {}) => {
    const line = `${options.method ?? "GET"} ${url}`;
    intercept.requests.push(line);
    const rule = intercept.rules.find(({ pattern }) => new RegExp(pattern).test(line));
    if (rule?.status) return Response.json(rule.body, { status: rule.status });
    if (!rule) return realFetch(url, options);
    // A held response has arrived completely, and ignores its signal: the worst case for the code that awaits it.
    const response = await realFetch(url, { ...options, signal: null });
    await response.clone().arrayBuffer();
    if (intercept.rules.includes(rule)) await new Promise((release) => intercept.held.push({ rule, release }));
    return response;
  };
}
