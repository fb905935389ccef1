/* The module's functions and its initialization. */
#include "native.h"

static PyMethodDef functions[] = {
    {"write", native_write, METH_VARARGS, "write(plan, value, form, delegate) -> (data, has_defaults)"},
    {"read", native_read, METH_VARARGS, "read(plan, data, mode, delegate) -> value"},
    {"copy", native_copy, METH_VARARGS, "copy(plan, value, delegate) -> copy"},
    {"count", native_count, METH_O, "count(data) -> objects"},
    {"contains", native_contains, METH_VARARGS, "contains(data, word) -> bool"},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_native",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__native(void) {
    if (import_times() != DONE || import_records() != DONE)
        return NULL;
    PyObject *module = PyModule_Create(&definition);
    if (module && PyModule_AddIntMacro(module, PLAN_FORMAT) < 0)
        Py_CLEAR(module);
    return module;
}
