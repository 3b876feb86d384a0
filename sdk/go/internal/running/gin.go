package running

import (
	"context"
	"net/http"
	"reflect"
)

const (
	// ginSelfKey is gin.ContextKey, for which a *gin.Context returns itself.
	ginSelfKey = "_gin-gonic/gin/contextkey"
	// GinKey is where holdfastgin keeps the handler's context in a *gin.Context. Later middleware may give the request
	// a context that is derived from the *gin.Context, and so lacks the earlier values.
	GinKey = "holdfast.invalid/holdfast/context"
)

// Value is ctx.Value, but also looks behind a *gin.Context, which by default hides the values of its request's context.
// It uses reflection, so that this module does not depend on Gin.
func Value(ctx context.Context, key any) any {
	if value := ctx.Value(key); value != nil {
		return value
	}
	if request := requestOfGin(ctx); request != nil {
		if value := request.Context().Value(key); value != nil {
			return value
		}
	}
	if kept, ok := ctx.Value(GinKey).(context.Context); ok {
		return kept.Value(key)
	}
	return nil
}

func requestOfGin(ctx context.Context) *http.Request {
	gin := reflect.Indirect(reflect.ValueOf(ctx.Value(ginSelfKey)))
	if gin.Kind() != reflect.Struct {
		return nil
	}
	field := gin.FieldByName("Request")
	if !field.IsValid() {
		return nil
	}
	request, _ := reflect.TypeAssert[*http.Request](field)
	return request
}
